"""Counts the examples in a batch of any structure, without importing torch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import fields, is_dataclass
from types import SimpleNamespace
from typing import Any, TypeVar

from weft.errors import TaskError

T = TypeVar("T")

#: The attribute of a batch's tensors that holds (number of examples, whether the tensor itself is the batch). On the
#: tensors, the count survives when a task unpacks and rebuilds the batch, and is freed with them.
EXAMPLE_COUNT_ATTR = "_weft_made_of"
#: (reference, number of examples) for batches without tensors, such as texts or graphs, by the batch's id.
TENSORLESS_BATCHES: dict[int, tuple[Callable[[], Any], int]] = {}


def estimate(num_examples: T) -> T:
    """Mark a ``num_examples`` that does not know the loss. Weft then still looks for a cross-entropy's denominator."""
    vars(num_examples)["is_estimate"] = True
    return num_examples


def is_tensor(value: Any) -> bool:
    """Return True if ``value`` looks like a tensor, without importing torch.

    The check uses the type and not the instance, because some dict subclasses accept any attribute name.
    """
    return hasattr(type(value), "dim")


def container_values(batch: Any) -> Iterable[Any] | None:
    """Return the values in a mapping, list, tuple, dataclass or namespace. Return None for any other type."""
    if isinstance(batch, (tuple, list)):
        return batch
    if isinstance(batch, Mapping):
        return batch.values()
    if is_dataclass(batch) and not isinstance(batch, type):
        return [getattr(batch, field.name, None) for field in fields(batch)]
    if isinstance(batch, SimpleNamespace):
        return vars(batch).values()
    return None


def recorded_examples(batch: Any) -> int | None:
    """Return the number of examples that Weft recorded when it collated ``batch``.

    Return None if there is no record, for example because the task sliced the batch.
    """
    count: int | None
    if is_tensor(batch):
        count, is_batch = getattr(batch, EXAMPLE_COUNT_ATTR, (None, False))
        return count if is_batch else None
    count = _first_recorded_count(batch)
    if count is not None:
        return count

    # Python reuses ids, so check that the record belongs to this object.
    reference, count = TENSORLESS_BATCHES.get(id(batch), (None, None))
    if reference is not None and reference() is batch:
        return count
    return None


def _first_recorded_count(value: Any) -> int | None:
    """Return the count recorded on the first tensor that has one."""
    if is_tensor(value):
        count: int | None = getattr(value, EXAMPLE_COUNT_ATTR, (None, False))[0]
        return count
    for part in container_values(value) or ():
        count = _first_recorded_count(part)
        if count is not None:
            return count
    return None


def first_length(batch: Any) -> int:
    """Return the length of the first tensor in a nested batch, or else the length of the container."""
    if is_tensor(batch):
        return batch.shape[0] if batch.dim() else 1
    for child in container_values(batch) or ():
        if is_tensor(child) or container_values(child) is not None:
            return first_length(child)
    if isinstance(batch, Sized):
        return len(batch)
    raise TaskError(
        f"Cannot count the examples in a batch of type {type(batch).__name__}. Define num_examples(self, batch) on "
        "the task, for example with `return len(batch.x)`."
    )
