"""The batches on which the preflight tries a task."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from weft.data.partition import Indices
from weft.engine.checks.grouped_loss import copy_of
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader, count_examples
from weft.engine.feed.loading.keyed_batches import PrivateBatchLoader
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.inspection.rng_state import cpu_rng_state, generator_state
from weft.engine.preflight.data import Data
from weft.engine.preflight.request import RequestedRun

LoadBatch = Callable[[Indices], Any]  # builds the batch with the given examples

MAX_BATCHES = 100  # local batches that are searched for one with examples
MAX_PROBE = 64  # no comparison needs a larger batch
RANDOM_EXAMPLES = 8  # in the batch that shows whether collate is random
SHARD_PROBE_EXAMPLES = 64  # adjacent examples share a block of a file, so only that block has to be read


class TrialBatches:
    """The source of a task's batches, on the preflight's device and with the run's dtypes."""

    def __init__(self, run: RequestedRun, data: Data, device: torch.device, casting: Casting) -> None:
        self.run = run
        self.data = data
        self._placement = (run.task, device, casting)
        self.train = BatchLoader(data.train, *self._placement)

    @cached_property
    def validation(self) -> dict[str, BatchLoader]:
        return {name: BatchLoader(dataset, *self._placement) for name, dataset in self.data.validation_sets.items()}

    def repeatable(self, dataset: Any, fetches_singly: bool = False) -> ProbeLoader:
        return ProbeLoader(dataset, *self._placement, fetches_singly=fetches_singly)

    def of_size(self, examples: int, from_end: bool = False) -> Any:
        """Return a batch of up to ``examples`` training examples, from the start or the end of the dataset.

        Batches for which ``Task.num_examples`` returns 0 are skipped if possible, because their loss may be NaN.
        """
        data = self.data
        pattern = self.run.pattern
        available = (data.num_train or examples) if data.first is None else len(data.first)
        num = min(available, examples)
        stride = available // num if pattern.workload.is_federated else 1  # for clients, sample across the dataset
        starts = range(0, available - (num - 1) * stride, num)
        if from_end:
            starts = starts[::-1]
        starts = starts[: MAX_BATCHES * pattern.step_options.accumulate]
        choices = (start + np.arange(num) * stride for start in starts)
        if data.sampled:
            choices = (each[-examples:] if from_end else each[:examples] for each in data.sampled)
        for indices in choices:
            batch = self.train(indices) if data.first is None else self.train.of([data.first[k] for k in indices])
            if count_examples(self.run.task, batch):
                break
        return batch


class ProbeLoader(PrivateBatchLoader):
    """A loader that fetches each example only once, so that its random augmentation is the same in every batch."""

    load = BatchLoader.load  # the probes choose the seeds

    def __init__(self, *args: Any, fetches_singly: bool = False) -> None:
        super().__init__(*args)
        self.fetches_singly = fetches_singly  # also from ``__getitems__``, as the run does to seed each example
        self.fetched: dict[int, Any] = {}

    def fetch(self, indices: Indices) -> list[Any]:
        source = self.dataset
        while type(source) is Subset:
            source = source.dataset
        if hasattr(source, "__getitems__") and not self.fetches_singly:  # like collate, it could mix the examples
            return super().fetch(indices)
        for index in indices:
            if index not in self.fetched:
                self.fetched[index] = super().fetch(index[None])[0]
        return [copy_of(self.fetched[index]) for index in indices]

    def random_state(self) -> Any:
        return *map(generator_state, self.generators), cpu_rng_state()

    def is_random(self) -> bool:
        """Return True if building a batch from the same examples samples random numbers."""
        indices = spread_indices(len(self.dataset), RANDOM_EXAMPLES)
        first, second = ((sample_of(self(indices)), self.random_state()) for _ in range(2))
        return first != second


def probe_source(data: Data, batches: BatchLoader) -> tuple[LoadBatch, int]:
    """Return a function that builds a training batch from example indices, and the number of available examples.

    The preflight's checks use it to create their test batches. With a stream or a sampler, the indices refer to the
    examples of one global batch.
    """
    if data.first is not None:
        return lambda indices: batches.of(probe_examples(data, batches, indices)), len(data.first)
    if data.sampled:
        return lambda indices: batches(data.sampled[0][indices]), len(data.sampled[0])
    return batches, min(data.num_train or 0, SHARD_PROBE_EXAMPLES) if data.indexes else data.num_train or 0


def probe_examples(data: Data, batches: BatchLoader, indices: Indices) -> list[Any]:
    """Return the examples from which ``probe_source`` builds a batch."""
    if data.first is not None:
        return [copy_of(data.first[k]) for k in indices]
    return batches.fetch(data.sampled[0][indices] if data.sampled else indices)


def spread_indices(examples: int, count: int) -> Indices:
    """Return ``count`` evenly spaced indices for a probe batch, because adjacent examples may be similar."""
    return np.linspace(0, examples - 1, count).astype(np.int64)
