"""The batches for the check that grouping does not change the loss.

The check compares the loss of two short examples and a longer one with the weighted mean over those two groups.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils._pytree import tree_map

from weft.data.partition import Indices
from weft.engine.evaluation.metrics import evaluating
from weft.engine.facts import Facts
from weft.engine.feed.batches import BatchLoader, count_examples
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.batch_placement import tensors_in
from weft.engine.model.precision import full_precision
from weft.task import Task

REMEDY = (
    "Mask the padding, and define num_examples(self, batch) if the loss is a mean over tokens. If it compares examples "
    "with each other, remove example_length."
)


class Examples:
    """Fetched examples, from which a check builds its batches."""

    def __init__(self, batches: BatchLoader, indices: Indices, examples: list[Any]) -> None:
        self.batches = batches
        self.indices = indices
        self.examples = examples

    def batch(self, positions: Sequence[int]) -> Any:
        examples = [copy_of(self.examples[k]) for k in positions]
        return self.batches.place(self.batches.collated(examples, self.indices[list(positions)]), len(examples))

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


@contextmanager
def checking(model: nn.Module, facts: Facts, in_eval_mode: bool) -> Iterator[None]:
    with (
        full_precision(),
        evaluating(model, gradients=True) if in_eval_mode else nullcontext(),
        nullcontext() if facts.evaluates_with_gradients else discarding_activations(),
    ):
        yield


def describe_dependence(task: Task) -> str:
    return (
        f"{type(task).__name__}.loss depends on the padding or on which examples are together in a batch, so grouping "
        f"them by example_length changes the result. {REMEDY}"
    )
