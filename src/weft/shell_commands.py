"""Commands that Weft prints, as a shell takes them."""

from __future__ import annotations

import os
import shlex


def weft_command(*words: str | os.PathLike[str]) -> str:
    """("resume", "my runs/a") -> "weft resume 'my runs/a'": each word arrives as it stands here, whatever is in it."""
    return shlex.join(["weft", *(as_argument(word) for word in words)])


def join_command(address: str, key: str) -> str:
    """``key``: the run's key file; empty if it has none."""
    return weft_command("join", address, *(("--key", key) if key else ()))


def as_argument(word: str | os.PathLike[str]) -> str:
    """A path that begins with a dash would be taken for an option."""
    text = os.fspath(word)
    return f"./{text}" if isinstance(word, os.PathLike) and text.startswith("-") else text
