"""Detection of tasks that modify parameters on a worker, where the servers would never see the change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from weft.errors import TaskError
from weft.patterns.parameter_server.pattern import LOST_CHANGE


class ChangedParameters:
    """A check that a task does not leave parameters modified on a worker.

    Copying every parameter would be expensive, so only those that the task has written to before are compared. The
    first write to a parameter is therefore recorded but does not raise an error.
    """

    def __init__(self, params: Mapping[str, Tensor], who: str) -> None:
        """Watch ``params`` for changes. ``who`` is the task's name, for error messages."""
        self.params = params
        self.who = who
        self.written: set[str] = set()  # the parameters that have ever been written to

    @contextmanager
    def during(self, method: str, step: int) -> Iterator[None]:
        """Wrap a call into the task, and raise TaskError if the call leaves a parameter changed.

        ``method`` and ``step`` identify the call in the error message.
        """
        was = [(p._version, p.data_ptr()) for p in self.params.values()]
        before = {name: self.params[name].detach().clone() for name in self.written}
        yield
        for name, value in before.items():
            if not torch.equal(self.params[name], value):
                raise TaskError(f"{self.who}.{method} changes parameter {name!r} at step {step}, {LOST_CHANGE}")
        now = zip(self.params.items(), was, strict=True)
        self.written.update(name for (name, p), before_it in now if (p._version, p.data_ptr()) != before_it)
