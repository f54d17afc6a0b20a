"""Detection of tasks that modify parameters on a worker, where the servers would never see the change."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from torch import Tensor

from weft.engine.model.parameter_writes import WriteWatcher
from weft.errors import TaskError
from weft.patterns.parameter_server.pattern import LOST_CHANGE


class ChangedParameters:
    """A check that a task does not leave parameters modified on a worker.

    Args:
        who: The task's name, for error messages.
        restores: Whether the preflight has seen the task write to parameters and restore them.
        prepare: Receives a parameter's name before the task may write to it.
    """

    def __init__(self, params: Mapping[str, Tensor], who: str, restores: bool, prepare: Callable[[str], None]) -> None:
        self.params = params
        self.who = who
        self.watcher = WriteWatcher(prepare)
        if restores:
            self.watcher.expected.update(params)

    @contextmanager
    def during(self, method: str, step: int) -> Iterator[None]:
        """Wrap a call into the task, and raise TaskError if the call leaves a parameter changed.

        ``method`` and ``step`` identify the call in the error message.
        """
        self.watcher.begin(self.params)
        try:
            yield
        finally:
            writes = self.watcher.end()
        for write in writes:
            if write.has_changed():
                raise TaskError(f"{self.who}.{method} {write.describe()} at step {step}, {LOST_CHANGE}")
