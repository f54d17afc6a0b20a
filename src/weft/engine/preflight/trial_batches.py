"""The batches on which the preflight tries a task. They obey the run's limits, and allow for random loading."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import Subset

from weft.data.partition import Indices
from weft.engine.checks.fetched_examples import copy_of
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchCollator, BatchLoader, count_examples, has_rows
from weft.engine.feed.loading.keyed_batches import PrivateBatchLoader
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.inspection.rng_state import cpu_rng_state, generator_state
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.precision import without_compilation
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.data import Data
from weft.engine.preflight.request import RequestedRun
from weft.engine.step_options import validation_batch_size
from weft.task import Task
from weft.utils.arithmetic import ceil_div

LoadBatch = Callable[[Indices], Any]  # builds the batch with the given examples

MAX_BATCHES = 100  # local batches that are searched for one with examples
MAX_PROBE = 64  # no comparison needs a larger batch
RANDOM_EXAMPLES = 8  # in the batch that shows whether collate is random
SHARD_PROBE_EXAMPLES = 64  # adjacent examples share a block of a file, so only that block has to be read


class BatchLimits(NamedTuple):
    """The most examples that the run passes to ``collate`` or to the loss at once."""

    train: int  # for collate. It is 1 if the examples need not fit together, and otherwise the global batch size.
    microbatch: int
    validation: int

    @classmethod
    def of(cls, run: RequestedRun, model: nn.Module) -> BatchLimits:
        config = run.config
        workload = run.pattern.workload
        microbatches = workload.planned_microbatches(Abridgement.of(model).param_bytes, config)
        microbatch = ceil_div(config.batch, run.num_local_batches * microbatches)

        may_grow = config.balance == "auto" or (workload.chooses_microbatches(config.workers) and run.local_batch > 1)
        train = max(2, config.batch) if microbatch > 1 or may_grow or has_batch_norm(model) else 1
        return cls(train, microbatch, validation_batch_size(config.eval_batch, microbatch))


def first_batches(task: Task, data: Data, limits: BatchLimits, size: int) -> tuple[Any, ...]:
    """Collate up to ``size`` examples of the training set, and of each validation set. Nothing is moved or cast."""
    train = BatchCollator(data.train, task)
    count = min(size, limits.train)
    first = train.load(data.some_indices(count)) if data.first is None else train.collate(data.first[:count])
    count = min(size, limits.validation)
    collators = [BatchCollator(dataset, task) for dataset in data.validation_sets.values()]
    return first, *(each.load(np.arange(min(len(each.dataset), count))) for each in collators)


class TrialBatches:
    """The source of a task's batches, on the preflight's device and with the run's dtypes."""

    def __init__(
        self, run: RequestedRun, data: Data, limits: BatchLimits, device: torch.device, casting: Casting
    ) -> None:
        self.run = run
        self.limits = limits
        self.data = data
        self._placement = (run.task, device, casting)
        self.train = BatchLoader(data.train, *self._placement)
        #: The model whose loss must show that a batch has labels. It is set once a batch without any has come up.
        self.model: nn.Module | None = None

    @cached_property
    def validation(self) -> dict[str, BatchLoader]:
        return {name: BatchLoader(dataset, *self._placement) for name, dataset in self.data.validation_sets.items()}

    def repeatable(self, dataset: Any, fetches_singly: bool = False) -> ProbeLoader:
        return ProbeLoader(dataset, *self._placement, fetches_singly=fetches_singly)

    def of_size(self, examples: int, from_end: bool = False) -> Any:
        """Return a batch of up to ``examples`` training examples, from the start or the end of the dataset.

        Batches without labels are skipped if possible, because their loss may be NaN.
        """
        data = self.data
        pattern = self.run.pattern
        available = (data.num_train or examples) if data.first is None else len(data.first)
        num = min(available, examples)
        stride = available // num if pattern.workload.forms_own_batches else 1  # sample across all owners
        starts = range(0, available - (num - 1) * stride, num)
        if from_end:
            starts = starts[::-1]
        starts = starts[: MAX_BATCHES * pattern.step_options.accumulate]
        choices = (start + np.arange(num) * stride for start in starts)
        if data.sampled:
            choices = (each[-examples:] if from_end else each[:examples] for each in data.sampled)
        for indices in choices:
            batch = self.train(indices) if data.first is None else self.train.of([data.first[k] for k in indices])
            if self._has_labels(batch):
                break
        return batch

    def _has_labels(self, batch: Any) -> bool:
        task = self.run.task
        if self.model is None:
            return bool(count_examples(task, batch))
        with discarding_activations(), without_compilation():
            loss = trial_pass(task, self.model, copy.deepcopy(batch))
        return bool(loss.isfinite() and loss != 0)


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

    def is_random(self, indices: Indices | None = None) -> bool:
        """Return True if building a batch from the same examples samples random numbers."""
        indices = spread_indices(len(self.dataset), RANDOM_EXAMPLES) if indices is None else indices
        first, second = ((sample_of(self(indices)), self.random_state()) for _ in range(2))
        return first != second

    def with_parts(self, indices: Indices, parts: list[Indices]) -> list[Any] | None:
        """Return the batch of each part, which lists positions in ``indices``, followed by the whole batch.

        If ``collate`` is random, the parts are rows of the whole batch. Return None if that has no rows.
        """
        if not self.is_random(indices):
            return [self(each) for each in (*(indices[part] for part in parts), indices)]
        whole = self(indices)
        return [*(self.rows_of(whole, part) for part in parts), whole] if has_rows(whole, len(indices)) else None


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
