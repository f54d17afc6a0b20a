"""Filtering of tracebacks down to the frames that matter to a task's author."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
LIBRARIES = ("site-packages", "dist-packages", "<frozen ", "/lib/python3")
_FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line \d+.*\n(?:    .*\n)*', re.MULTILINE)


def for_user(traceback: str) -> str:
    """Shorten a formatted traceback to the part that helps the author of a task.

    If the traceback passes through user code, Weft's frames are removed. Without user code, the result is "" for a Weft
    error, whose message is sufficient, and the full traceback for any other exception.
    """
    files = [frame["file"] for frame in _FRAME.finditer(traceback + "\n")]
    if all(is_library(file) for file in files):
        return "" if re.search(r"^weft\.errors\.", traceback, re.MULTILINE) else traceback
    return _FRAME.sub(lambda frame: "" if is_own(frame["file"]) else frame[0], traceback + "\n")[:-1]


def frames_of_task(traceback: str) -> str:
    """Return the frames of a formatted traceback that are in user code, rather than in Weft or another library."""
    frames = _FRAME.finditer(traceback + "\n")
    return "".join(frame[0] for frame in frames if not is_library(frame["file"])).rstrip()


def is_own(file: str) -> bool:
    """Return True if ``file`` is part of Weft. Built-in tasks count as user code."""
    path = Path(file)
    return path.is_relative_to(PACKAGE) and not path.is_relative_to(PACKAGE / "tasks")


@cache
def is_library(file: str) -> bool:
    return is_own(file) or any(part in file for part in LIBRARIES)


def one_line(error: BaseException) -> str:
    """Return the first line of the error message (up to 200 characters), or the type name if there is no message."""
    return str(error).strip().partition("\n")[0][:200] or type(error).__name__
