"""Formatting of `weft` commands that can be pasted into a shell."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from weft.utils.safe_text import hide_option, hide_passwords


def weft_command(*words: object) -> str:
    """Return a `weft` command line with its arguments quoted and passwords hidden."""
    return shlex.join(["weft", *(as_argument(word) for word in words)])


def join_command(address: str, key: str) -> str:
    """Return the command that joins a run. ``key`` is the run's key file, or "" if it has none."""
    return weft_command("join", address, *(("--key", key) if key else ()))


def assignments(options: Mapping[str, Any], prefix: str = "") -> list[str]:
    """Return nested options in the syntax of ``-o``, as in ["outer=diloco", "outer.lr=0.5"]."""
    words = list[str]()
    for name, value in options.items():
        path = f"{prefix}{name}".removesuffix(".kind")
        words += assignments(value, f"{path}.") if isinstance(value, Mapping) else [f"{path}={value}"]
    return words


def format_arguments(arguments: Mapping[str, Any]) -> str:
    """Return arguments of ``weft.run`` as flags, such as "--eval-batch 8 -o recompute=true". All are lowercase."""
    flags = [f"--{name.replace('_', '-')} {value}" for name, value in arguments.items() if name != "pattern_options"]
    flags += [f"-o {word}" for word in assignments(arguments.get("pattern_options", {}))]
    return " ".join(flags).lower()


def as_argument(word: object) -> str:
    if isinstance(word, str):
        name, equals, value = word.partition("=")
        return hide_passwords(word) if "/" in name else name + equals + hide_option(name, value)
    path = str(word)
    return f"./{path}" if path.startswith("-") else path  # otherwise it would be parsed as an option
