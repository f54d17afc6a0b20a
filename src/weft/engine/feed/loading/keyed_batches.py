"""Batch loaders that seed the dataset's code, so that a batch is the same in whichever process it is loaded."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import numpy as np
import torch

from weft.data.partition import Indices
from weft.data.sampler import without_slots
from weft.data.seeding import key_int
from weft.engine.context import Context
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.inspection.rng_state import GENERATORS, cpu_rng_state, preserve_cpu_rng, seed_cpu, seed_generator


class KeyedBatchLoader(BatchLoader):
    """A loader that keys the global generators by epoch and example for ``__getitem__``, and by batch for ``collate``.

    An example occurs once per epoch, so the epoch and the first index identify both the step and the batch.
    """

    def __init__(self, dataset: Any, ctx: Context, name: str) -> None:
        super().__init__(dataset, ctx.task, ctx.device, ctx.facts.model.casting)
        self.seed = ctx.config.seed
        self.name = name
        self.seeding = ctx.facts.loading.seeding

    def load(self, indices: Indices) -> Any:
        with self._keyed(indices):
            return super().load(indices)

    def examples(self, indices: Indices) -> list[Any]:
        with self._keyed(indices):
            return super().examples(indices)

    def collated(self, examples: list[Any], indices: Indices) -> Any:
        with self._keyed(indices):
            return super().collated(examples, indices)

    @contextmanager
    def _keyed(self, indices: Indices) -> Iterator[None]:
        with preserve_cpu_rng(), one_thread():
            self._seed_batch(indices)
            yield

    def of(self, examples: list[Any], indices: Indices | None = None) -> Any:
        assert indices is not None
        with preserve_cpu_rng():
            self._seed_batch(indices)
            return super().of(examples)

    def fetch(self, indices: Indices) -> list[Any]:
        # Seeding costs about 25 us per example and rules out __getitems__, so it starts only once it is needed.
        if self.seeding == "batch":
            return super().fetch(indices)
        if self.seeding == "when needed":
            before = cpu_rng_state()
            examples = super().fetch(indices)
            if cpu_rng_state() == before:
                return examples
            self.seeding = "example"

        examples = []
        for k, index in enumerate(indices):
            seed_cpu(key_int(self.seed, self.name, self.epoch, index))
            examples += super().fetch(indices[k : k + 1])
        self._seed_batch(indices)
        return examples

    def _seed_batch(self, indices: Indices) -> None:
        seed_cpu(key_int(self.seed, self.name, self.epoch, indices[0], len(indices)))


class SlotBatchLoader(BatchLoader):
    """A loader whose indices have slots (see ``with_slots``)."""

    def __call__(self, indices: Indices, loaded: Any = None) -> Any:
        return super().__call__(indices if self.tensors is None else without_slots(indices), loaded)

    def fetch(self, indices: Indices) -> list[Any]:
        return super().fetch(without_slots(indices))


class SampledBatchLoader(KeyedBatchLoader, SlotBatchLoader):
    """The loader for a task's sampler. Examples may recur, so the keys include the slot, and ``epoch`` is the step."""


class PrivateBatchLoader(BatchLoader):
    """A loader that the operating system seeds. With keys, one added record would change all later examples."""

    def load(self, indices: Indices) -> Any:
        with preserve_cpu_rng():
            self.seed(secrets.randbits(63))
            return super().load(indices)

    def seed(self, seed: int) -> None:
        for number, generator in enumerate(self.generators):
            seed_generator(generator, key_int(seed, number))
        seed_cpu(seed)

    @cached_property
    def generators(self) -> list[Any]:
        """The generators that the dataset and ``collate`` keep for themselves."""
        super().load(np.arange(min(2, len(self.dataset))))  # the first batch may create them
        nodes = DatasetState(dataset=self.dataset, collate=self.collate).references()
        return [
            value
            for _, _, value in nodes.values()
            if isinstance(value, GENERATORS) and not isinstance(value, secrets.SystemRandom)
        ]


def make_batch_loader(dataset: Any, ctx: Context, name: str) -> BatchLoader:
    """Create the loader of the "training" or "validation" set."""
    workload = ctx.pattern.workload
    if not workload.forms_own_batches:
        return KeyedBatchLoader(dataset, ctx, name)
    kind = PrivateBatchLoader if workload.has_private_data else BatchLoader
    return kind(dataset, ctx.task, ctx.device, ctx.facts.model.casting)


@contextmanager
def one_thread() -> Iterator[None]:
    """Compute with one thread, as a loader process does. The number of threads changes how a sum is rounded."""
    threads = torch.get_num_threads()
    if threads > 1:
        torch.set_num_threads(1)
    try:
        yield
    finally:
        if threads > 1:
            torch.set_num_threads(threads)
