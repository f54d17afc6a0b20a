"""Filtering of tracebacks down to the frames that matter to a task's author."""

from __future__ import annotations

import re
from functools import cache
from itertools import pairwise
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
LIBRARIES = ("site-packages", "dist-packages", "<frozen ", "/lib/python3")
_FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line (?P<line>\d+).*\n(?:    .*\n)*', re.MULTILINE)
_CHAINING = re.compile(r"(\n(?:During handling of the above exception|The above exception was the direct).*:\n\n)")
_HEADER = "Traceback (most recent call last):\n"
#: Matches the traceback of an exception whose class Weft defines.
_OWN_ERROR = re.compile(rf"(?:{re.escape(_HEADER)})?(?:  .*\n)*weft\.(?!tasks\.)")


def for_user(traceback: str) -> str:
    """Shorten a formatted traceback to what it adds to the error's message for the author of a task.

    For one of Weft's errors, that is only the exceptions in the task that have led to it, and usually "".
    """
    errors = _CHAINING.split(traceback)[::2]
    if not _OWN_ERROR.match(errors[-1]):
        return without_own_frames(traceback)
    causes = [error for error in errors if frames_of_task(error) and not _OWN_ERROR.match(error)]
    return "\n".join(map(without_own_frames, causes))


def without_own_frames(traceback: str) -> str:
    """Remove Weft's frames from a formatted traceback, and keep those of the task and of libraries.

    If an unexpected exception has not passed through the task, a last line names the place in Weft, for a bug report.
    """
    frames = list(_FRAME.finditer(traceback + "\n"))
    own = [frame for frame in frames if is_own(frame["file"])]
    # These frames only enter or leave one of Weft's context managers.
    helpers = [one for one, inner in pairwise(frames) if one["file"].endswith("/contextlib.py") and inner in own]
    hidden = {frame.start() for frame in own + helpers}
    text = _FRAME.sub(lambda frame: "" if frame.start() in hidden else frame[0], traceback + "\n")[:-1]
    text = re.sub(rf"^{re.escape(_HEADER)}(?! )", "", text, flags=re.MULTILINE)

    if own and not frames_of_task(traceback) and not _OWN_ERROR.match(_CHAINING.split(traceback)[-1]):
        place = f"{Path(own[-1]['file']).relative_to(PACKAGE.parent)}:{own[-1]['line']}"
        return f"{text.rstrip()}\nWeft was at {place}. --verbose shows the full traceback.\n"
    return text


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
