"""Redaction of secrets in a run's settings before they reach a tracker or the report."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from weft.utils.run_record import plain_value
from weft.utils.safe_text import HIDDEN, URL_PASSWORD

#: Matches whole words, so "hf_token" is a secret but "tokenizer" and "max_tokens" are not.
SECRET_NAME = re.compile(
    r"(^|_)((secrets?|credentials?|auth|authorization)(_|$)|(pwd|pass|key)$)|passw|passphrase|(token|apikey)$"
)
#: The user, password and query of a URL.
IN_URL = re.compile(r"(://)([^/\s]+)(?=@)|(\?)([\w.-]+=\S+)")
#: A value on a command line or in a connection string.
ASSIGNED = re.compile(r"""(--[\w.-]+ +(?!-)|\b[\w.-]+=)('[^']*'|"[^"]*"|[^\s;]+)""")
SHORTEST = 6  # shorter secrets are not searched for in other text, because they would match by chance


def is_secret(name: str) -> bool:
    words = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)
    return SECRET_NAME.search("_".join(words).lower()) is not None


class Redaction:
    """A copy of a run's settings in which passwords, tokens and other secrets are hidden.

    Attributes:
        settings: The settings, with each secret replaced by a placeholder.
        secrets: The hidden strings, so that callers can remove them from other text too. Very short ones are left out,
            because they would match by chance.
    """

    def __init__(self, settings: Any) -> None:
        self.secrets: set[str] = set()
        self.settings = self._redact("", settings)

    def _redact(self, name: str, value: Any) -> Any:
        if value and value is not True and is_secret(name):
            return self._hide(value)
        if isinstance(value, Mapping):
            return {key: self._redact(str(key), each) for key, each in value.items()}
        if isinstance(value, list | tuple):  # it may be a command line: ["--token", "..."]
            flags = ["", *(each if re.fullmatch(r"-[\w.-]+", each) else "" for each in map(str, value))]
            return [self._redact(flag, each) for flag, each in zip(flags, value)]
        if not isinstance(value, str):
            return value
        if "://" in value:
            value = URL_PASSWORD.sub(lambda m: m[1] + self._hide(m[2]), value)
            value = IN_URL.sub(lambda m: (m[1] or m[3]) + self._hide(m[2] or m[4]), value)
        return ASSIGNED.sub(lambda m: m[1] + self._hide(m[2]) if is_secret(m[1]) else m[0], value)

    def _hide(self, value: Any) -> str:
        if isinstance(value, Mapping | list | tuple):
            children = value.values() if isinstance(value, Mapping) else value
            for each in children:
                self._hide(each)
        elif isinstance(value, str) and len(value) >= SHORTEST:
            self.secrets.add(value)
        return HIDDEN


def recorded_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the form in which a run's record stores settings: as plain values, and without secrets."""
    return dict(Redaction({name: plain_value(value) for name, value in settings.items()}).settings)
