"""Detects batch statistics that a task keeps in plain attributes. Unlike buffers, these are not synchronized."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.comm.complex_values import as_real
from weft.engine.attributes.attribute_state import Location
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.inspection.object_parts import assign
from weft.engine.model.precision import full_precision
from weft.engine.preflight.outcome import PASSED, TOO_FEW_EXAMPLES, Failed, Outcome
from weft.engine.preflight.trial_batches import LoadBatch, spread_indices
from weft.engine.side_effects import clone_if_tensor, preserve_attributes, undoing_side_effects
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

PROBE_EXAMPLES = 8  # examples in each of two batches
MAX_ATTRIBUTES = 20


@full_precision()
def probe_batch_state(
    task: Task, model: nn.Module, batch: LoadBatch, examples: int, changed: Sequence[Location], microbatch: int
) -> Outcome:
    """Check that the task carries no batch statistics between steps in a plain attribute.

    ``changed`` lists the plain attributes that a training step writes to.
    """
    if not any(isinstance(each.value, Tensor | float) for each in changed):
        return PASSED
    if examples < 2:
        return TOO_FEW_EXAMPLES
    chosen = spread_indices(examples, min(examples, 2 * max(2, min(microbatch, PROBE_EXAMPLES))))
    first, second = map(batch, np.array_split(chosen, 2))
    paths = batch_dependent_attributes(task, model, first, second, changed[:MAX_ATTRIBUTES])
    if not paths:
        return PASSED
    return Failed(
        f"{type(task).__name__} stores batch statistics in {abbreviate_names(list(paths))}, a plain attribute. Each "
        "worker computes its own value from its local batches. Unless it is only logged, make it a model buffer "
        "(register_buffer), so that it is synchronized.",
        is_certain=any(paths.values()),  # otherwise it may only add up a value for a log
    )


def batch_dependent_attributes(
    task: Task, model: nn.Module, first: Any, second: Any, changed: Sequence[Location]
) -> dict[str, bool]:
    """Return the attributes that carry something from ``first`` to a later call, and whether each changes its loss."""

    def after(batch: Any, values: Sequence[Any]) -> list[Any]:
        """Compute the loss of ``batch`` with the attributes set to ``values``. Return [loss, *new values]."""
        for place, value in zip(changed, values, strict=True):
            assign(place.holder, place.key, clone_if_tensor(value))
        loss = trial_pass(task, model, batch)
        return [loss.detach(), *(clone_if_tensor(place.value) for place in changed)]

    def undone_loss(values: Sequence[Any]) -> Any:
        with undoing_side_effects(task, model):
            return after(first, values)[0]

    with preserve_attributes(changed) as initial:
        usual = after(first, initial)
        other = after(second, initial)
        paths = {}
        for k, place in enumerate(changed):
            if isinstance(initial[k], Tensor | float) and not is_near(usual[k + 1], other[k + 1]):
                values = [*initial[:k], initial[k] + 1, *initial[k + 1 :]]
                if not all(map(is_near, usual, after(first, values))):
                    # The loss may also differ because it draws from its own generator.
                    loss, again, moved = map(undone_loss, (initial, initial, values))
                    paths[place.path] = is_near(loss, again) and not is_near(loss, moved)
        return paths


def is_near(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor | float) and isinstance(other, Tensor | float):
        one = as_real(torch.as_tensor(one)).double()
        other = as_real(torch.as_tensor(other)).double()
        return one.shape == other.shape and torch.allclose(one, other, rtol=1e-5, equal_nan=True)
    return type(one) is type(other)
