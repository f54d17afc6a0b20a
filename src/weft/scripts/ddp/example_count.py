"""Counts the examples in the inputs of an unmodified script's model."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from weft.task_support.batch_size import container_values


class ExampleCounter:
    """Finds the batch size among the lengths of the first tensor and of the lists around it.

    Shapes cannot tell a list of images from a list of batches, such as several crops. The DataLoader's batch size can.

    Attributes:
        guess: The length of the first tensor in the latest inputs, or 1 if there is none.
        loader_batch: The batch size of the DataLoader that the script has used last, if it has one.
    """

    def __init__(self) -> None:
        self.guess = 1
        self.loader_batch: int | None = None
        # Which lengths have equaled a full batch, by the number of lengths and the batch size.
        self._levels: dict[tuple[int, int | None], list[int]] = {}

    def count(self, arguments: Iterable[Any]) -> int:
        """Return the number of examples in the arguments of a forward pass, or 0 if it is unknown."""
        try:
            lengths, has_tensor = _lengths(arguments)
        except Exception:  # the script may pass any object
            return 0
        self.guess = lengths[-1] if has_tensor else 1
        if has_tensor and len(lengths) == 1:
            return lengths[0]

        # Keep the first match, because the last batch of an epoch may be smaller.
        key = (len(lengths), self.loader_batch)
        if matching := [level for level, length in enumerate(lengths) if length == self.loader_batch]:
            self._levels.setdefault(key, matching)
        return min((lengths[level] for level in self._levels.get(key, ())), default=0)


def _lengths(values: Iterable[Any]) -> tuple[list[int], bool]:
    """Return the lengths of the uniform lists around the first tensor and of that tensor, and whether there is one.

    Without a tensor, the lengths are those of the first uniform list, such as a list of texts.
    """
    without_tensor: list[int] = []
    for value in values:
        if isinstance(value, Tensor) and value.dim():
            return [value.size(0)], True
        lengths, has_tensor = _lengths(_parts(value))
        if isinstance(value, list | tuple) and len(set(map(_kind, value))) == 1:
            lengths = [len(value), *lengths]
        if has_tensor:
            return lengths, True
        without_tensor = without_tensor or lengths
    return without_tensor, False


def _parts(value: Any) -> Iterable[Any]:
    if (parts := container_values(value)) is not None:
        return parts
    if isinstance(data := getattr(value, "data", None), dict):
        return data.values()
    return [leaf for leaf in tree_leaves(value) if leaf is not value]  # a class that is registered with torch


def _kind(value: Any) -> Any:
    return (value.dim(), value.dtype) if isinstance(value, Tensor) else type(value)
