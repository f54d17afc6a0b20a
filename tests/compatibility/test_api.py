"""Programs and command lines that were written for a release keep working."""

import importlib.util
import json

import pytest
from tests.compatibility.public_api import describe_api, find_breaks
from tests.compatibility.stored import RELEASES, releases_with

import weft
from weft.tasks.digits import DigitsMLP

#: Changes between the commits of 0.1.0. Do not add to them.
CHANGED_WITHIN_FIRST_VERSION = {
    # The later form was released too, so restoring the earlier one would break other programs.
    "weft.AllReduce: shared_step is no longer positional parameter 5",
    "weft.AllReduce: overlap is no longer positional parameter 6",
    "weft.Combine: chosen is no longer positional parameter 3",
    "weft.Combine: radius is no longer positional parameter 4",
    "weft.ParameterServer: the default of correction changed from 'none' to 'auto'",
    "weft.compare: the default of workers changed from 2 to None",
    "weft.run: the default of dtype changed from 'float32' to 'auto'",
}


@pytest.fixture(scope="module")
def current_api():
    return describe_api()


@pytest.mark.parametrize("release", releases_with("api.json"))
def test_the_released_api_is_intact(release, current_api):
    released = json.loads((RELEASES / release / "api.json").read_text())
    breaks = [text for text in find_breaks(released, current_api) if text not in CHANGED_WITHIN_FIRST_VERSION]
    assert not breaks, "\n".join(breaks)


@pytest.mark.parametrize("release", releases_with("imports.txt"))
def test_the_documented_imports_work(release):
    for line in (RELEASES / release / "imports.txt").read_text().splitlines():
        if "weft.flower" not in line or importlib.util.find_spec("flwr"):
            exec(line, {})


def test_a_former_import_path_gives_the_same_object():
    from weft.patterns.training import exchange

    from weft.engine.step.exchange import Exchange

    assert exchange.Exchange is Exchange
    assert not hasattr(exchange, "Missing")


def test_the_progress_keeps_its_documented_path():
    assert isinstance(DigitsMLP().progress, weft.progress.Progress)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a b=1", "a=0 b=1 c=2 * d=3", []),
        ("* a=1 b=2", "b=2 a=1", []),
        ("a=...", "a=1", []),
        ("a b=1", "a", ["b was removed"]),
        ("a * b=1", "a **options", ["b was removed"]),
        ("a b=1", "a b", ["b is now required"]),
        ("a b=1", "a b=2", ["the default of b changed from 1 to 2"]),
        ("a", "a * b", ["b is new and required"]),
        ("a b", "b a", ["a is no longer positional parameter 1", "b is no longer positional parameter 2"]),
        ("a b=1", "a c=0 b=1", ["b is no longer positional parameter 2"]),
        ("a b=1", "a * b=1", ["b is no longer positional parameter 2"]),
        ("*args **options", "*values", ["the ** parameter was removed"]),
    ],
)
def test_signature_changes(old, new, expected):
    assert find_breaks({"f": old.split()}, {"f": new.split()}) == [f"f: {text}" for text in expected]


def test_renaming_a_public_name_is_a_breaking_change():
    assert find_breaks({"codec topk": []}, {"codec top_k": []}) == ["codec topk was removed"]


@pytest.mark.parametrize(
    ("name", "word"),
    [
        ("weft.run", "keep=3"),
        ("weft.attach().log", "**more"),
        ("command weft run", "--workers=..."),
        ("command weft ckpt verify", "1"),
        ("pattern localsgd", "every=..."),
        ("pattern federated, values of server", "adam=..."),
        ("task digits", "width=..."),
        ("codec topk", "1"),
    ],
)
def test_api_description_covers_functions_commands_and_options(current_api, name, word):
    assert word in current_api[name]
