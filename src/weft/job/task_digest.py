"""Digests of a task's source, which let runs, studies and comparisons detect changes to it."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from weft.config import TaskRef
from weft.tasks.identity import identity_of
from weft.user_code.pinned_sources import INSTALLED
from weft.utils.ast_parsing import thread_safe_parsing
from weft.utils.digests import hex_digest
from weft.utils.run_record import CodeVersion, code_version, hash_sources, plain_value

if TYPE_CHECKING:
    from weft.task import Task

#: A script's main block, which workers never run.
MAIN = re.compile(r"^if __name__ == .__main__.:.*(\n([ \t].*)?$)*", re.MULTILINE)


def code_of(task: Task | str, is_script: bool = False) -> str:
    """Return a hash of the source code of ``task``: its class for an instance, or its file for a name.

    For a built-in task, the result is its identity. It is an empty string if the source cannot be read. Compare a
    stored result with ``equivalent_digests``.
    """
    identity = "" if is_script else identity_of(task)
    if identity:
        return identity
    try:
        if not isinstance(task, str):
            with thread_safe_parsing():
                text = inspect.getsource(type(task))
        elif is_script:
            text = Path(task).read_text("latin-1")
        elif path := file_of(task):
            text = MAIN.sub("", path.read_text())
        else:
            return ""
    except (OSError, TypeError, UnicodeDecodeError):
        return ""
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def instance_version(task: Task) -> str:
    """Return a digest of what ``RunRecord.task_version`` misses of a new instance: its class and its plain attributes.

    A notebook names the file of a function after the content of its cell.
    """
    cell = Path(getattr(getattr(task.loss, "__code__", None), "co_filename", "")).name
    return hex_digest(repr([type(task).__qualname__, cell, plain_value(vars(task))]), 8)


def file_of(task: str) -> Path | None:
    """Return the source file of a task given by name, without importing it.

    The name is a file path or a dotted module name, optionally followed by a colon and a class name.
    """
    from weft.job.task_source import source_of

    place = task.rsplit(":", 1)[0]
    return Path(place) if place.endswith(".py") else source_of(place)


def main_file(task: TaskRef) -> Path | None:
    """Return the task's source file, or the main program for a task instance. Return None if it is not found."""
    if not task.target:
        main = getattr(sys.modules["__main__"], "__file__", None)
        return Path(main) if main else None
    return file_of(task.target)


def version_of(task: TaskRef, local_sources: Mapping[str, bytes]) -> CodeVersion:
    """Return the version of a task's code. An installed task has no commit, even if it lies inside a repository."""
    identity = identity_of(task.target)
    if identity:
        return CodeVersion(file=task.target, source_hash=identity)
    path = main_file(task)
    sources = set(local_sources.values())
    if path is not None:
        with contextlib.suppress(OSError):
            sources.add(path.read_bytes())
    is_installed = path is None or bool(INSTALLED.search(str(path))) or task.target.startswith("weft.")
    if task.target and is_installed:
        return CodeVersion(file=task.target, source_hash=hash_sources(sources))
    return code_version(Path() if path is None or is_installed else path, sources)
