"""A digest of a task's source, which lets studies and comparisons detect changes to it."""

from __future__ import annotations

import hashlib
import inspect
import re
from pathlib import Path
from typing import TYPE_CHECKING

from weft.tasks import TASKS

if TYPE_CHECKING:
    from weft.task import Task

#: A script's main block, which workers never run.
MAIN = re.compile(r"^if __name__ == .__main__.:.*(\n([ \t].*)?$)*", re.MULTILINE)


def code_of(task: Task | str, is_script: bool = False) -> str:
    """Return a hash of the source code of ``task``: its class for an instance, or its file for a name.

    The result is an empty string for the name of a built-in task, or if the source cannot be read.
    """
    try:
        if not isinstance(task, str):
            text = inspect.getsource(type(task))
        elif is_script:
            text = Path(task).read_text("latin-1")
        elif task not in TASKS and (path := file_of(task)):
            text = MAIN.sub("", path.read_text())
        else:
            return ""
    except (OSError, TypeError, UnicodeDecodeError):
        return ""
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def file_of(task: str) -> Path | None:
    """Return the source file of a task given by name, without importing it.

    The name is a file path or a dotted module name, optionally followed by a colon and a class name.
    """
    from weft.job.task_source import source_of

    place = task.rsplit(":", 1)[0]
    return Path(place) if place.endswith(".py") else source_of(place)
