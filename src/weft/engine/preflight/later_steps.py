"""Shows a task a later step than the first, while protecting the files that it writes at that step of a real run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

from torch import nn

from weft.engine.side_effects import undoing_side_effects
from weft.task import Task
from weft.task_support.progress import progress_at
from weft.user_code.file_changes import changed_paths, exempt_folders, is_within, watch_files

#: The paths that the running trial has created, such as temporary files. It is None outside of a trial.
_created = ContextVar[set[str] | None]("created", default=None)


class FileProtected(Exception):
    """The error that ends a trial before it saves, replaces or deletes a file."""


@contextmanager
def at_later_step(task: Task, model: nn.Module, progress: dict[str, Any]) -> Iterator[None]:
    """Set the task's progress, and undo its side effects on exit. Saving a file raises FileProtected."""
    _install_hook()
    token = _created.set(set())
    try:
        with progress_at(task, **progress), undoing_side_effects(task, model):
            yield
    finally:
        _created.reset(token)


@cache
def _install_hook() -> None:
    watch_files(_protect)  # Python cannot remove an audit hook


def _protect(event: str, args: tuple[Any, ...]) -> None:
    created = _created.get()
    if created is None:
        return
    for path, how in changed_paths(event, args):
        if how in ("write", "os.mkdir"):  # appending to a log loses nothing
            if not os.path.lexists(path):
                created.add(path)
        elif path not in created and "__pycache__" not in path and not is_within(path, *exempt_folders("~/.cache")):
            raise FileProtected(f"the task would change {path}")
