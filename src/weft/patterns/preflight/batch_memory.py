"""Detection of batch statistics kept in plain attributes, which workers do not synchronize as they do buffers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.data.partition import Indices
from weft.patterns.preflight.loss import leaving_no_trace
from weft.patterns.training.attributes.attribute_state import Place, some_of
from weft.patterns.training.attributes.object_parts import put
from weft.patterns.training.rng_state import seed_everything
from weft.task import Task

TRIED = 8  # examples in each of two batches
MOST_PLACES = 20


def about_batch_memory(
    task: Task, model: nn.Module, batch: Callable[[Indices], Any], examples: int, changed: Sequence[Place]
) -> str:
    """Return a warning if an attribute depends on the batch and affects the next step, or "".

    ``changed`` lists the plain attributes that a training step writes to.
    """
    if not any(isinstance(each.value, Tensor | float) for each in changed) or examples < 2:
        return ""
    chosen = np.linspace(0, examples - 1, min(examples, 2 * TRIED)).astype(np.int64)
    try:
        first, second = map(batch, np.array_split(chosen, 2))
        found = remembered(task, model, first, second, changed[:MOST_PLACES])
    except Exception:  # the task need not accept batches that the run never produces
        return ""
    if not found:
        return ""
    return (
        f"{type(task).__name__} stores batch statistics in {some_of(found)}, a plain attribute. Each worker computes "
        "its own value from its local batches, and no state_dict contains it. Make it a model buffer "
        "(register_buffer), so that it is synchronized and saved."
    )


def remembered(task: Task, model: nn.Module, first: Any, second: Any, changed: Sequence[Place]) -> list[str]:
    def after(batch: Any, values: Sequence[Any]) -> list[Any]:
        """Set the attributes to ``values``, compute the loss, and return it followed by the new attribute values."""
        for place, value in zip(changed, values, strict=True):
            put(place.holder, place.key, copied(value))
        with leaving_no_trace(model):
            seed_everything(0)
            loss = task.loss(model, batch)
        return [loss.detach(), *(copied(place.value) for place in changed)]

    with kept(changed) as begun:
        usual, other = after(first, begun), after(second, begun)
        found = []
        for k, place in enumerate(changed):
            if isinstance(begun[k], Tensor | float) and not is_near(usual[k + 1], other[k + 1]):
                moved = after(first, [*begun[:k], begun[k] + 1, *begun[k + 1 :]])
                if not all(map(is_near, usual, moved)):
                    found.append(place.path)
        return found


@contextmanager
def kept(places: Sequence[Place]) -> Iterator[list[Any]]:
    """Yield copies of the values at ``places``, and restore them on exit."""
    values = [copied(place.value) for place in places]
    try:
        yield values
    finally:
        for place, value in zip(places, values, strict=True):
            put(place.holder, place.key, value)


def copied(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) else value


def is_near(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor | float) and isinstance(other, Tensor | float):
        one, other = torch.as_tensor(one).double(), torch.as_tensor(other).double()
        return one.shape == other.shape and torch.allclose(one, other, rtol=1e-5, equal_nan=True)
    return type(one) is type(other)
