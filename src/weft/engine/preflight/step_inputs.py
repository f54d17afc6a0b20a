"""Detection of optimizer steps that read attributes set by the loss, whose values may differ between workers."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.inspection.fingerprints import checksum, sampled
from weft.engine.inspection.rng_state import preserve_cpu_rng, seed_everything
from weft.engine.optimizers.state_dtypes import load_exactly
from weft.engine.optimizers.tensor_subclasses import flatten_subclasses
from weft.engine.pattern import Pattern
from weft.errors import Incompatible
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

CALLS = "calls"  # the step depends on the number of loss calls
LOSS = "loss"  # the step depends on the batch


class StepInputs:
    """Tests whether an optimizer step depends on anything that the loss stores, besides the gradients.

    The test repeats the step with identical gradients after computing the loss on different batches.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        stepped: Mapping[str, nn.Parameter],
        attributes: AttributeState,
    ) -> None:
        """Prepare the test.

        Args:
            stepped: The parameters that have a gradient, by name.
            attributes: An attribute tracker created before the first call to the loss.
        """
        self.task = task
        self.model = model
        self.optimizer = optimizer
        self.stepped = stepped
        self.attributes = attributes

    def read(self, batch: Any, other: Any) -> str:
        """Find out whether the optimizer step depends on state that ``Task.loss`` stores.

        Return ``LOSS`` if the step differs between ``batch`` and ``other``, a second batch of the same size. Return
        ``CALLS`` if it depends only on whether the loss was called, and "" if no dependency is found.
        """
        try:
            with preserve_cpu_rng():
                return self._read(batch, other)
        except Exception:  # the optimizer need not support being reset
            return ""

    def _read(self, batch: Any, other: Any) -> str:
        remembered = self.attributes.state()[0]
        values = {n: p.detach().clone() for n, p in self.stepped.items()}
        grads = {n: p.grad for n, p in self.stepped.items()}
        state = copy.deepcopy(flatten_subclasses(self.optimizer.state_dict()))

        def after(loss: Callable[[], Any]) -> list[int]:
            """Call ``loss``, step the optimizer, and return checksums of the parameters."""
            self.attributes.load(remembered)
            load_exactly(self.optimizer, copy.deepcopy(state))
            self._set(values, grads)
            seed_everything(0)
            loss()
            self._set(values, grads)
            seed_everything(0)
            self.optimizer.step()
            return [checksum(sampled(p.detach())) for p in self.stepped.values()]

        def loss_of(some: Any) -> Callable[[], Any]:
            return lambda: trial_pass(self.task, self.model, some, undo=False)

        first = after(loss_of(batch))
        if after(loss_of(batch)) != first:
            return ""  # the step is not reproducible, so the probe is inconclusive
        if after(loss_of(other)) != first:
            return LOSS
        return CALLS if after(lambda: None) != first else ""

    @torch.no_grad()
    def _set(self, values: Mapping[str, Tensor], grads: Mapping[str, Tensor | None]) -> None:
        for name, p in self.stepped.items():
            p.copy_(values[name])
            p.grad = grads[name]


def check_step_inputs(dependency: str, kind: str, changed: Sequence[str], pattern: Pattern, task: str) -> None:
    """Raise Incompatible if the optimizer step depends on the loss in a way that ``pattern`` does not support.

    Args:
        dependency: The result of ``StepInputs.read``.
        kind: The optimizer's class name.
        changed: The attributes that the training step changes.
        task: The task's class name.
    """
    if not dependency or dependency in pattern.capabilities.step_may_read:
        return
    if dependency == LOSS:
        why = "each worker would store a different value, computed from its own local batch"
        remedy = "--pattern allreduce with one worker"
    else:
        why = "the process that runs the optimizer does not call the loss exactly once per step"
        remedy = "--pattern allreduce"
    raise Incompatible(
        f"Each step of {kind} depends on what {task}.loss stores in {abbreviate_names(changed)}. Pattern "
        f"{pattern.name!r} does not support this, because {why}. Make the optimizer step depend only on the "
        f"gradients and the step count (through schedule() or a counter in the optimizer), or use {remedy}."
    )
