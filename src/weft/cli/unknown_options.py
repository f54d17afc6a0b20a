"""Advice for unknown options, such as ``-t lr=0.1`` for ``--lr 0.1``."""

from __future__ import annotations

import difflib
import re
import shlex
from dataclasses import fields
from typing import Any

from weft.cli.arguments import given_value
from weft.driver.unknown_arguments import OUR_NAMES
from weft.patterns.registry import PATTERNS
from weft.settings.run_settings import SETTINGS


def add_advice(error: Any, args: list[str], params: list[Any]) -> None:
    """Replace the guesses in a NoSuchOption error, which a command with these ``params`` raised for ``args``."""
    flag = error.option_name
    if flag.startswith("--"):
        # Every spelling leads to the name that the help shows. Arguments are included, under their bare names.
        known = {spelling: param.opts[0] for param in params for spelling in param.opts}
        advice = _advice(flag[2:].replace("-", "_"), _value_of(flag, args), known)
        error.message = " ".join([f"No such option: {flag}.", *advice])
        error.possibilities = None


def _advice(name: str, value: str, known: dict[str, str]) -> list[str]:
    ours = OUR_NAMES.get(name, name)
    flag = "--" + ours.replace("_", "-")
    owners = [pattern.name for pattern in PATTERNS.values() if any(field.name == name for field in fields(pattern))]
    # A pattern option is not a misspelling: --secure must not lead to --insecure.
    near = difflib.get_close_matches(flag, known, n=1, cutoff=1 if owners else 0.83)
    if near:
        return [f"Did you mean {known[near[0]]}?"]
    if ours in SETTINGS and "-t" in known:
        return [f"`weft run` takes {flag}, but this command does not."]

    # The task is not loaded yet and may have an option of any name, so every possible reading gets a sentence.
    sentences = []
    assignment = shlex.quote(f"{name}={value}")
    if owners and known.keys() & {"-o", "--patterns"}:
        prefix = "-o " if "-o" in known else f"-p {owners[0]}:"
        sentences.append(f"For the pattern option of {', '.join(owners)}, write {prefix}{assignment}.")
    if "-t" in known:
        sentences.append(f"For a task option, write -t {assignment}.")
    if "--space" in known:
        sentences.append(f"To search it, write --space {name}=A,B.")
    if "args" in known:
        sentences.append("A script's options go after `--`.")
    if "script" in known:
        sentences.append("A script's options go after its name.")
    return sentences


def _value_of(flag: str, args: list[str]) -> str:
    """Return the value that follows ``flag``, or "true" if it is used as a switch."""
    value = given_value([flag], args)
    return "true" if not value or re.match("-[-a-z]", value) else value
