"""What an optimizer's step goes by, beside gradients: what the loss has left in attributes, and random numbers. Workers may have others each."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.errors import Incompatible
from weft.patterns.base import Pattern
from weft.patterns.training.attributes.attribute_state import AttributeState, checksum, some_of
from weft.patterns.training.rng_state import host_state_kept, seed_everything
from weft.task import Task

CALLS, LOSS = "calls", "loss"  # what differs from one call of the loss to the next; what differs between two batches


class StepInputs:
    """Repeats an optimizer's step, after losses of several batches, with the same gradients each time."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        stepped: Mapping[str, nn.Parameter],
        attributes: AttributeState,
    ) -> None:
        """``stepped``: parameters that have a gradient, by name. ``attributes``: made before the first loss."""
        self.task, self.model, self.optimizer = task, model, optimizer
        self.stepped, self.attributes = stepped, attributes

    def read(self, batch: Any, other: Any) -> str:
        """CALLS, LOSS, or empty: its step goes by neither, or it cannot be told. ``other``: a batch as long as ``batch``."""
        try:
            with host_state_kept(), torch.random.fork_rng(devices=[]):
                return self._read(batch, other)
        except Exception:  # of an optimizer that cannot be set back: nobody asked it to
            return ""

    def _read(self, batch: Any, other: Any) -> str:
        remembered = self.attributes.state()[0]
        values = {n: p.detach().clone() for n, p in self.stepped.items()}
        grads = {n: p.grad for n, p in self.stepped.items()}
        state = copy.deepcopy(self.optimizer.state_dict())

        def after(loss: Callable[[], Any]) -> list[int]:
            """The parameters after a step that follows it."""
            self.attributes.load(remembered)
            self.optimizer.load_state_dict(copy.deepcopy(state))
            self._set(values, grads)
            seed_everything(0)
            loss()
            self._set(values, grads)
            seed_everything(0)
            self.optimizer.step()
            return [checksum(p) for p in self.stepped.values()]

        def loss_of(some: Any) -> Callable[[], Any]:
            return lambda: self.task.loss(self.model, some)

        first = after(loss_of(batch))
        if after(loss_of(batch)) != first:
            return ""  # it goes by something else, too
        if after(loss_of(other)) != first:
            return LOSS
        return CALLS if after(lambda: None) != first else ""

    @torch.no_grad()
    def _set(self, values: Mapping[str, Tensor], grads: Mapping[str, Tensor | None]) -> None:
        for name, p in self.stepped.items():
            p.copy_(values[name])
            p.grad = grads[name]


def check_read(found: str, kind: str, changed: Sequence[str], pattern: Pattern, task: str) -> None:
    """Incompatible where workers would step in different ways, or by what no loss has set. ``changed``: attributes that the loss changes."""
    if not found or found in pattern.capabilities.step_may_read:
        return
    if found == LOSS:
        why, cure = "each worker has that of its own part of the batch", "--pattern allreduce with one worker"
    else:
        why, cure = "that is not counted once a step where the step is made", "--pattern allreduce"
    raise Incompatible(
        f"each step of {kind} goes by what {task}.loss leaves in {some_of(changed)}, and under pattern {pattern.name!r} {why}: let it go by gradients, or by steps "
        f"(schedule(), or a counter in the optimizer), or use {cure}."
    )
