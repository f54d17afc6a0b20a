"""Detection of tasks that modify parameters on a worker, where the servers would never see the change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from weft.errors import TaskError
from weft.patterns.parameter_server.pattern import LOST_CHANGE


class ChangedParameters:
    """A check that the task restores every parameter that it writes to.

    After the first write to a parameter, later calls compare it with a copy.
    """

    def __init__(self, params: Mapping[str, Tensor], who: str) -> None:
        """Watch ``params``, which only the task may write to during a check. ``who`` names the task in messages."""
        self.params, self.who = params, who
        self.written: set[str] = set()  # the parameters that have ever been written to

    @contextmanager
    def during(self, method: str, step: int) -> Iterator[None]:
        """Raise TaskError if the task's ``method`` leaves a parameter changed. ``step`` is used in the message."""
        was = [(p._version, p.data_ptr()) for p in self.params.values()]
        before = {name: self.params[name].detach().clone() for name in self.written}
        yield
        for name, value in before.items():
            if not torch.equal(self.params[name], value):
                raise TaskError(f"{self.who}.{method} changes parameter {name!r} at step {step}, {LOST_CHANGE}")
        now = zip(self.params.items(), was, strict=True)
        self.written.update(name for (name, p), before_it in now if (p._version, p.data_ptr()) != before_it)
