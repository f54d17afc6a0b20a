"""Tracebacks of tasks, as their authors need them."""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
LIBRARIES = ("site-packages", "dist-packages", "<frozen ", "/lib/python3")
_FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line \d+.*\n(?:    .*\n)*', re.MULTILINE)


def for_user(traceback: str) -> str:
    """The part of a formatted ``traceback`` that helps a task's author.

    If it has frames of a task, Weft's frames, which would bury them, are removed. Empty if it has none and Weft raised
    the error on purpose: the message then says everything.
    """
    files = [found["file"] for found in _FRAME.finditer(traceback + "\n")]
    if all(is_library(file) for file in files):
        return "" if re.search(r"^weft\.errors\.", traceback, re.MULTILINE) else traceback
    return _FRAME.sub(lambda found: "" if is_own(found["file"]) else found[0], traceback + "\n")[:-1]


def frames_of_task(traceback: str) -> str:
    """Neither Weft's nor a library's."""
    frames = _FRAME.finditer(traceback + "\n")
    return "".join(found[0] for found in frames if not is_library(found["file"])).rstrip()


def is_own(file: str) -> bool:
    """The shipped tasks are tasks."""
    path = Path(file)
    return path.is_relative_to(PACKAGE) and not path.is_relative_to(PACKAGE / "tasks")


def is_library(file: str) -> bool:
    return is_own(file) or any(part in file for part in LIBRARIES)
