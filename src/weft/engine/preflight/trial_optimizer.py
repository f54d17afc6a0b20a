"""The preflight's optimizer steps, which avoid holding the optimizer state of a whole model that workers split."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks, is_per_element
from weft.engine.optimizers.optimizer_state import state_bytes
from weft.engine.step.step_timer import synchronized_time

PART_BYTES = 16 << 20  # of parameters that are stepped together


class TrialOptimizer:
    """Steps an optimizer, and measures its state.

    If the model is split and the optimizer is elementwise, it steps a few parameters at a time and then frees their
    gradients and state. Such a step is timed once, in ``parts_s``, and not repeated.

    Args:
        keeps_gradients: Whether to keep the first step's gradients for ``showing_update``.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, splits_model: bool, keeps_gradients: bool = False) -> None:
        self.optimizer = optimizer
        self.keeps_gradients = keeps_gradients
        self._gradients: dict[Tensor, Tensor | None] = {}
        self._freed_state: dict[Tensor, dict[str, Any]] = {}  # with empty tensors
        self.state_bytes = 0
        self.parts_s = 0.0
        is_plain = type(optimizer) in ELEMENTWISE and not has_hooks(optimizer)
        is_large = sum(p.nbytes for p in self._params()) > PART_BYTES
        # State that the constructor created, as Adagrad's does, would not be created again.
        self.in_parts = splits_model and is_plain and is_large and not optimizer.state

    def first_step(self) -> None:
        if self.keeps_gradients:
            self._gradients = {p: p.grad for p in self._params()}
        if not self.in_parts:
            self.optimizer.step()
            self._count_state()
            return
        pending = [(p, p.grad) for p in self._params() if p.grad is not None]
        self.optimizer.zero_grad()
        while pending:
            nbytes = 0
            while pending and nbytes < PART_BYTES:
                p, grad = pending.pop()
                p.grad = grad
                nbytes += p.nbytes
            self._step_part()

    @contextmanager
    def showing_update(self) -> Iterator[None]:
        """Provide the gradients and the state that ``after_update`` finds after the first step. This works once."""
        for p, gradient in self._gradients.items():
            p.grad = gradient
        if self.keeps_gradients and self._freed_state:
            self._imitate_state()
        yield
        for p in self._gradients:
            p.grad = None
        self._gradients.clear()
        if self.in_parts:
            self.optimizer.state.clear()

    def _imitate_state(self) -> None:
        """Replace the freed state with zeros, which share the memory of a single parameter."""
        largest = max(self._freed_state, key=lambda p: p.nbytes)
        zeros = largest.new_zeros(largest.nbytes, dtype=torch.uint8)
        for p, state in self._freed_state.items():
            stand_in = zeros[: p.nbytes].view(p.dtype).view(p.shape)
            self.optimizer.state[p] = with_elements(state, stand_in)

    def step_again(self) -> None:
        """Take a step for the caller to time. The caller adds ``parts_s`` to the elapsed time."""
        if not self.in_parts:
            self.optimizer.step()

    def _step_part(self) -> None:
        self.optimizer.step()  # this one allocates the state, so it is slower than the run's steps
        begin = synchronized_time()
        self.optimizer.step()
        self.parts_s += synchronized_time() - begin
        self._count_state()
        for p, state in self.optimizer.state.items():
            self._freed_state[p] = with_elements(state, torch.empty(0))
        self.optimizer.state.clear()
        self.optimizer.zero_grad()

    def _params(self) -> list[Tensor]:
        return [p for group in self.optimizer.param_groups for p in group["params"]]

    def _count_state(self) -> None:
        self.state_bytes += state_bytes(list(self.optimizer.state.values()))


def with_elements(state: dict[str, Any], tensor: Tensor) -> dict[str, Any]:
    """Return a parameter's optimizer state with ``tensor`` in place of each entry that has the parameter's shape."""
    return {key: tensor if is_per_element(key, value) else value for key, value in state.items()}
