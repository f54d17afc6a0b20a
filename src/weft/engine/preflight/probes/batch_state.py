"""Detects batch statistics that a task keeps in plain attributes. Unlike buffers, these are not synchronized."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.engine.attributes.attribute_state import Location
from weft.engine.inspection.object_parts import set_child
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.precision import full_precision
from weft.engine.preflight.probes.loss import LoadBatch, spread_indices
from weft.engine.side_effects import clone_if_tensor, preserve_attributes, preserve_model_state
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

PROBE_EXAMPLES = 8  # examples in each of two batches
MAX_ATTRIBUTES = 20


@full_precision()
def batch_state_warning(
    task: Task, model: nn.Module, batch: LoadBatch, examples: int, changed: Sequence[Location], microbatch: int
) -> str:
    """Return a warning if the task carries batch statistics between steps in a plain attribute, or "" if not.

    ``changed`` lists the plain attributes that a training step writes to.
    """
    if not any(isinstance(each.value, Tensor | float) for each in changed) or examples < 2:
        return ""
    chosen = spread_indices(examples, min(examples, 2 * max(2, min(microbatch, PROBE_EXAMPLES))))
    try:
        first, second = map(batch, np.array_split(chosen, 2))
        found = batch_dependent_attributes(task, model, first, second, changed[:MAX_ATTRIBUTES])
    except Exception:  # the task need not accept batches that the run never produces
        return ""
    if not found:
        return ""
    return (
        f"{type(task).__name__} stores batch statistics in {abbreviate_names(found)}, a plain attribute. Each worker "
        "computes its own value from its local batches, and no state_dict contains it. Make it a model buffer "
        "(register_buffer), so that it is synchronized and saved."
    )


def batch_dependent_attributes(
    task: Task, model: nn.Module, first: Any, second: Any, changed: Sequence[Location]
) -> list[str]:
    def after(batch: Any, values: Sequence[Any]) -> list[Any]:
        """Compute the loss of ``batch`` with the attributes set to ``values``. Return [loss, *new values]."""
        for place, value in zip(changed, values, strict=True):
            set_child(place.holder, place.key, clone_if_tensor(value))
        with preserve_model_state(model):
            seed_everything(0)
            loss = task.loss(model, batch)
        return [loss.detach(), *(clone_if_tensor(place.value) for place in changed)]

    with preserve_attributes(changed) as begun:
        usual, other = after(first, begun), after(second, begun)
        found = []
        for k, place in enumerate(changed):
            if isinstance(begun[k], Tensor | float) and not is_near(usual[k + 1], other[k + 1]):
                moved = after(first, [*begun[:k], begun[k] + 1, *begun[k + 1 :]])
                if not all(map(is_near, usual, moved)):
                    found.append(place.path)
        return found


def is_near(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor | float) and isinstance(other, Tensor | float):
        one = torch.as_tensor(one).double()
        other = torch.as_tensor(other).double()
        return one.shape == other.shape and torch.allclose(one, other, rtol=1e-5, equal_nan=True)
    return type(one) is type(other)
