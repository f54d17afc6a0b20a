"""Context managers that simulate a later training step, and block the task's file writes and signals meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, NamedTuple

from torch import nn

from weft.engine.side_effects import undoing_side_effects
from weft.task import Task
from weft.task_support.progress import progress_at
from weft.user_code.file_changes import changed_paths, exempt_folders, is_within, watch_files

_is_protecting = ContextVar("is_protecting", default=False)


class Timeline(NamedTuple):
    """The course of ``Task.progress``. ``steps_per_epoch`` is 0 if the length of an epoch is unknown."""

    total_steps: int
    steps_per_epoch: int

    def progress_after(self, step: int) -> dict[str, int]:
        epoch = step // self.steps_per_epoch if self.steps_per_epoch else 0
        return {"step": step, "epoch": epoch, "total_steps": self.total_steps}


class SideEffectBlocked(Exception):
    """The error that ends a trial before it changes a file or ends a process."""


@contextmanager
def at_later_step(task: Task, model: nn.Module, progress: dict[str, Any]) -> Iterator[None]:
    """Set the task's progress, undo its side effects in memory on exit, and block the others."""
    with blocking_side_effects(), progress_at(task, **progress), undoing_side_effects(task, model):
        yield


@contextmanager
def blocking_side_effects() -> Iterator[None]:
    """Raise SideEffectBlocked if this thread is about to change a file outside the caches, or to send a signal."""
    _install_hook()
    token = _is_protecting.set(True)
    try:
        yield
    except SystemExit as error:
        raise SideEffectBlocked("the task would exit") from error
    finally:
        _is_protecting.reset(token)


@cache
def _install_hook() -> None:
    watch_files(_protect)  # Python cannot remove an audit hook


def _protect(event: str, args: tuple[Any, ...]) -> None:
    if not _is_protecting.get():
        return
    if event in ("os.kill", "os.killpg"):
        raise SideEffectBlocked("the task would send a signal")
    for path, _ in changed_paths(event, args):
        if "__pycache__" not in path and not is_within(path, *exempt_folders("~/.cache")):
            raise SideEffectBlocked(f"the task would change {path}")
