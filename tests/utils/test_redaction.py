"""Which options are secrets, and how they are separated from the others."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from weft.errors import WeftError
from weft.utils.redaction import Redaction, differ, with_secrets_of, without_secrets

GENERATED = "0123456789abcdef0123"


@pytest.mark.parametrize(
    "option",
    [
        *("token=abc", "HF_TOKEN=abc", "slack_bot_token=abc", "use_auth_token=abc", "apiKey=abc", "wandb_key=abc"),
        *("aws_secret_access_key=abc", "db_pass=1234", "password=1234", "client_secret=abc", f"acme_key={GENERATED}"),
        f"task_token={GENERATED}",
    ],
)
def test_a_secret_is_hidden_in_options_commands_and_errors(option: str) -> None:
    name, value = option.split("=")
    assert without_secrets({name: value}) == {name: "***"}
    assert without_secrets([f"--{name}", value, f"--set=a.{option}"]) == [f"--{name}", "***", f"--set=a.{name}=***"]
    assert WeftError(f"{option} is wrong").message == f"{name}=*** is wrong"


@pytest.mark.parametrize(
    "option",
    [
        *("pad_token=PAD", "eos_token=</s>", "placeholder_token=sks", "my_token=<my>", "other_token=50256"),
        *("text_key=body", "label_key=y", "question_key=q", f"cache_key={GENERATED}", "key=/keys/swarm-2027-01-10.key"),
        *("max_tokens=5", "tokenizer=gpt2", "use_auth_token=true", "password_file=/run/x", "forward_pass=fast"),
        *("author=me", "separator=***", "data=https://host/x?fold=1", "repo=ssh://git@host/x"),
    ],
)
def test_an_ordinary_option_is_no_secret(option: str) -> None:
    name, _, value = option.partition("=")
    assert not Redaction({name: value, "args": [f"--{name}", value, option]}).found
    assert WeftError(f"{option} is wrong").message == f"{option} is wrong"


@dataclass
class Store:
    host: str
    password: str


@pytest.mark.parametrize(
    ("value", "hidden", "missing"),
    [
        ("db://me:p@ss/w@host/x", "db://me:***@host/x", "a"),
        (f"https://{GENERATED}@host/x", "https://***@host/x", "a"),
        ("https://host/x?token=abc&fold=1&sig=abc", "https://host/x?token=***&fold=1&sig=***", "a"),
        ("--fast --token 'a b' --lr 1", "--fast --token '***' --lr 1", "a"),
        ("host=h;pwd=abc;port=1", "host=h;pwd=***;port=1", "a"),
        ({"credentials": {"id": "abc"}, "n": 1}, {"credentials": {"id": "***"}, "n": 1}, "a.credentials.id"),
        (Store("h", "abc"), {"host": "h", "password": "***"}, "a.password"),
    ],
)
def test_a_secret_within_an_option_is_hidden_and_can_be_put_back(value: Any, hidden: Any, missing: str) -> None:
    stored = without_secrets({"a": value})
    assert stored == without_secrets(stored) == {"a": hidden}
    assert Redaction(stored).missing == [missing]
    assert with_secrets_of(stored, {"a": value}) == {"a": vars(value) if isinstance(value, Store) else value}


def test_a_password_is_not_put_into_the_url_of_another_host() -> None:
    stored = {"db": "db://me:***@other/x"}
    assert with_secrets_of(stored, {"db": "db://me:abc@host/x"}) == stored


@pytest.mark.parametrize(
    ("old", "new", "is_changed"),
    [
        ("***", "[PAD]", False),
        ({"text_key": "***", "n": 1}, {"text_key": "body", "n": 1}, False),
        ({"text_key": "***", "n": 1}, {"text_key": "body", "n": 2}, True),
        ("https://host/x?***", "https://host/x?fold=1", False),
        ("https://host/x?***", "https://host/y?fold=1", True),
        ([1], [1, 2], True),
    ],
)
def test_what_an_earlier_record_has_hidden_is_no_change(old: Any, new: Any, is_changed: bool) -> None:
    assert differ(old, new) == is_changed
