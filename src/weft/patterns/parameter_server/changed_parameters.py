"""Detection of tasks that modify parameters on a worker, where the servers would never see the change."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from weft.engine.model.parameter_writes import WriteWatcher
from weft.errors import TaskError
from weft.patterns.parameter_server.pattern import LOST_CHANGE

ROUNDING = 4  # machine epsilons, by which adding and subtracting a tensor may change a parameter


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
        self.prepare = prepare
        self.watcher = WriteWatcher(self._before_write)
        self._originals: dict[str, Tensor] = {}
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
            originals = self._originals
            self._originals = {}
        for write in writes:
            original = originals.get(write.name)
            if write.has_changed() and not (original is not None and is_restored(write.param, original, method)):
                raise TaskError(f"{self.who}.{method} {write.describe()} at step {step}, {LOST_CHANGE}")

    def _before_write(self, name: str) -> None:
        self.prepare(name)
        self._originals[name] = self.params[name].detach().clone()


def is_restored(p: Tensor, original: Tensor, method: str) -> bool:
    """Return True if only rounding has changed ``p``, as after a LoRA layer has merged and unmerged its adapter."""
    if p.shape != original.shape or not p.is_floating_point():
        return False
    eps = torch.finfo(p.dtype).eps
    if method == "loss":  # its deliberate updates may be smaller than the rounding of 16 bits
        eps = min(eps, torch.finfo(torch.float32).eps)
    return bool((p.detach() - original).norm() <= ROUNDING * eps * original.norm())
