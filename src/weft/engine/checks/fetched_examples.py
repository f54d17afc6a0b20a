"""Builds a batch and its parts from the same fetched examples, so that their random augmentation is equal."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map

from weft.data.partition import Indices
from weft.engine.feed.batches import BatchLoader, count_examples, has_rows
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.model.batch_placement import tensors_in
from weft.task import Task


class Examples:
    """Fetched examples, from which a check builds its batches."""

    def __init__(self, batches: BatchLoader, indices: Indices, examples: list[Any]) -> None:
        self.batches = batches
        self.indices = indices
        self.examples = examples

    def batch(self, positions: Sequence[int]) -> Any:
        if not isinstance(self.examples, list) or len(self.examples) != len(self.indices):
            return self.batches(self.indices[list(positions)])  # ``__getitems__`` has returned a batch
        examples = [copy_of(self.examples[k]) for k in positions]
        return self.batches.place(self.batches.collated(examples, self.indices[list(positions)]), len(examples))

    def divided(self, size: int, count: int, is_random: bool) -> list[Any]:
        """Return ``count`` parts of the first ``size`` examples, followed by the batch of all of them.

        Args:
            is_random: Whether ``collate`` is random. The parts are then rows of the whole batch, and the list is empty
                if that has no rows.
        """
        parts = np.array_split(np.arange(size), count)
        whole = self.batch(range(size))
        if not is_random:
            return [*(self.batch(part.tolist()) for part in parts), whole]
        return [*(self.batches.rows_of(whole, part) for part in parts), whole] if has_rows(whole, size) else []

    def shapes(self, *positions: int) -> list[torch.Size]:
        return [tensor.shape for _, tensor in tensors_in(self.batch(positions)) if not tensor.is_nested]

    def probe_batches(self, task: Task, max_tokens: int | None) -> list[Any]:
        """Return a batch of short examples, one of an example that would pad them, and one of all these.

        The list is empty if no two examples fit in ``max_tokens``.
        """
        lengths = lengths_of(task, self.examples)
        budget = max_tokens or math.inf
        order = [k for k in np.argsort(lengths, kind="stable").tolist() if 2 * lengths[k] <= budget]
        if len(order) < 2:
            return []
        counted = (k for k in order[:-1] if count_examples(task, self.batch([k])))  # the others would show nothing
        short = list(islice(counted, 2)) or order[:1]
        unpadded = self.shapes(short[-1])
        longer = (k for k in order if lengths[k] > 2 * lengths[short[-1]] and self.shapes(k) != unpadded)
        long = next(longer, order[-1])
        if 3 * lengths[long] > budget:
            short = short[:1]
        return [self.batch(positions) for positions in (short, [long], [*short, long])]


def copy_of(example: Any) -> Any:
    """Copy an example, which collate may modify. A deep copy of a tensor would copy the dataset that it views."""
    return tree_map(lambda x: x.clone() if torch.is_tensor(x) else copy.deepcopy(x), example)
