"""Feeds, which sample and load a worker's training examples at each step.

The training loop uses only the ``Feed`` protocol. ``next`` returns the indices of a local batch, and ``batch`` loads
all or some of them.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Protocol, cast

import numpy as np
from torch.utils.data import IterableDataset

from weft.data.mirrors import Warn
from weft.data.partition import Indices, Random
from weft.data.partition import parse as parse_partitioner
from weft.data.sampler import Draw, Sampler, bounds_of, opposite, part_of
from weft.data.seeding import key_int
from weft.data.shard_sampler import ShardSampler
from weft.data.shards import Index, Reader, Shards
from weft.errors import ConfigError, DataError
from weft.patterns.context import Context
from weft.patterns.training.batches import BatchLoader, groups_of
from weft.patterns.training.rng_state import preserve_host_rng, seed_everything
from weft.task import Task, count_examples

SPARE_BATCH_SIZE = 2  # examples in a spare batch; BatchNorm cannot normalize a single one
MAX_SPARE_BATCHES = 8  # the most spare batches that a stream offers


class Feed(Protocol):
    """One rank's source of training batches. All ranks construct it the same way and call ``next`` in lockstep."""

    def next(self) -> Draw:
        """Return the indices of this rank's part of the next global batch, and the size of that global batch."""

    def batch(self, indices: Indices) -> Any:
        """Load ``indices`` as a batch on the device. They must come from the latest call to ``next``."""

    def missing(self, batch: Any) -> str:
        """Return an error text that says where ``batch`` contains NaN and how to fix it, or "" if it has no NaN.

        ``batch`` must be the most recently loaded batch.
        """

    def companion(self, index: int) -> int:
        """Return the index of a second example to load with ``index``, for models that reject a batch of one.

        ``index`` must be in the latest local batch.
        """

    def spares(self) -> Iterator[Any]:
        """Yield small filler batches, for a rank that has no examples but must still run the model with the others."""

    def cut(self, shares: Sequence[int]) -> None:
        """Set the local batch sizes, so that rank r gets ``shares[r]`` examples of each full global batch.

        The sizes are not included in ``state_dict``.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return the current position in the data, as a small JSON-serializable dict that is the same on all ranks."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from the position in ``state``, which may have been saved with another world size.

        Raise ConfigError if ``state`` was saved with different data or sampling settings.
        """

    def stream_state(self) -> Any:
        """Return the state_dict of the training stream, or None if the dataset has no such state to save."""

    def load_stream_state(self, state: Any) -> None: ...


class IndexedFeed:
    """A feed for datasets with random access. A sampler picks the indices, and ``BatchLoader`` loads them."""

    def __init__(self, sampler: Sampler | ShardSampler, batches: BatchLoader) -> None:
        # Bind these once, because the loop calls them at every step.
        self.next, self.batch, self.cut = sampler.next, batches.__call__, sampler.cut
        self.missing, self.companion = batches.missing, sampler.companion
        self.num_examples = len(batches.dataset)
        self.state_dict, self.load_state_dict = sampler.state_dict, sampler.load_state_dict

    def spares(self) -> Iterator[Any]:
        for start in range(0, self.num_examples, SPARE_BATCH_SIZE):
            yield self.batch(np.arange(start, start + SPARE_BATCH_SIZE) % self.num_examples)

    def stream_state(self) -> None:
        return None

    def load_stream_state(self, state: Any) -> None:
        pass


class StreamFeed:
    """A feed for an IterableDataset.

    Every rank reads the whole stream and keeps its part of each global batch, so the global batches do not depend on
    the world size. This requires all ranks to see the same sequence. To ensure that for random datasets, the global
    generators of torch, NumPy and Python are seeded from the stream position during each read.
    """

    def __init__(
        self, dataset: IterableDataset[Any], batch: int, rank: int, world: int, seed: int, batches: BatchLoader
    ) -> None:
        self.dataset = dataset
        self.size = batch
        self.rank = rank
        self.world = world
        self.seed = seed
        self.batches = batches
        #: The examples per epoch. For a stream without a length, it is None until the first epoch ends.
        self.num_examples = length_of(dataset)
        self.epoch, self.position = 0, 0
        self._bounds: Sequence[int] = range(world + 1)
        self._iterator: Iterator[Any] | None = None
        self._newest: list[Any] = []  # the global batch
        self._first = 0  # its position in the epoch
        self._restored = False
        self.missing = batches.missing

    def next(self) -> Draw:
        examples = self._pull(self.size)
        if not examples and self.position:
            self._end_epoch()
            examples = self._pull(self.size)
        if not examples:
            raise DataError(f"{name_of(self.dataset)} yielded no examples in epoch {self.epoch + 1}.")
        begin, end = part_of(len(examples), self._bounds, self.rank)
        self._newest, self._first = examples, self.position
        draw = Draw(
            np.arange(self.position + begin, self.position + end),
            len(examples),
            self.epoch,
            len(examples) < self.size or self.position + len(examples) == self.num_examples,
        )
        self.position += len(examples)
        if draw.last:
            self._end_epoch()
        elif self.num_examples is not None and self.position > self.num_examples:
            raise self._too_long_error(self.num_examples)
        return draw

    def batch(self, indices: Indices) -> Any:
        return self.batches.of([self._newest[i - self._first] for i in indices.tolist()])

    def companion(self, index: int) -> int:
        return opposite(index, self._first, len(self._newest))

    def spares(self) -> Iterator[Any]:
        count = len(self._newest)
        for start in range(0, min(count, MAX_SPARE_BATCHES * SPARE_BATCH_SIZE), SPARE_BATCH_SIZE):
            yield self.batch(self._first + np.arange(start, start + SPARE_BATCH_SIZE) % count)

    def cut(self, shares: Sequence[int]) -> None:
        self._bounds = bounds_of(shares, self.world, self.size)

    def state_dict(self) -> dict[str, Any]:
        return {
            "stream": name_of(self.dataset),
            "batch": self.size,
            "num_examples": self.num_examples,
            "seed": self.seed,
            "epoch": self.epoch,
            "drawn": self.position,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        current = self.state_dict()
        for what in ("stream", "batch", "seed"):
            if state.get(what) != current[what]:
                raise ConfigError(
                    f"Cannot resume the data stream: the checkpoint was saved with {what}={state.get(what)!r}, but "
                    f"this run has {what}={current[what]!r}. Resume with the original {what}, or start a new run."
                )
        self.num_examples = state["num_examples"] if self.num_examples is None else self.num_examples
        self.epoch, self.position, self._iterator = state["epoch"], state["drawn"], None

    def stream_state(self) -> Any:
        return cast(Any, self.dataset).state_dict() if self.position and is_stateful(self.dataset) else None

    def load_stream_state(self, state: Any) -> None:
        if state is not None:
            self._set_epoch()
            cast(Any, self.dataset).load_state_dict(state)
            self._restored = True

    def _pull(self, count: int) -> list[Any]:
        """Read up to ``count`` more examples of this epoch."""
        if self._iterator is None:
            self._iterator = self._begin()
        return self._read_seeded(self._iterator, self.position, count)

    def _begin(self) -> Iterator[Any]:
        if not self._restored:
            self._set_epoch()
        with preserve_host_rng():
            seed_everything(key_int(self.seed, "stream", self.epoch))
            iterator = iter(self.dataset)
        if not self._restored:
            for offset in range(0, self.position, self.size):  # skip ahead with the same reads and seeds as before
                if len(self._read_seeded(iterator, offset, min(self.size, self.position - offset))) == 0:
                    raise self._too_short_error(offset)
        self._restored = False
        return iterator

    def _set_epoch(self) -> None:
        if hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(self.epoch)

    def _read_seeded(self, iterator: Iterator[Any], offset: int, count: int) -> list[Any]:
        with preserve_host_rng():
            seed_everything(key_int(self.seed, "stream", self.epoch, offset))
            return list(islice(iterator, count))

    def _end_epoch(self) -> None:
        if self.num_examples is not None and self.position < self.num_examples:
            raise self._too_short_error(self.position)
        if self.num_examples is not None and (self.position > self.num_examples or self._pull(1)):
            raise self._too_long_error(self.num_examples)
        self.num_examples = self.num_examples or self.position
        self.epoch, self.position, self._iterator = self.epoch + 1, 0, None

    def _too_long_error(self, expected: int) -> DataError:
        return DataError(
            f"{name_of(self.dataset)} yielded more than {expected} examples in epoch {self.epoch + 1}. Weft takes the "
            "epoch size from __len__ or from an earlier epoch, so the extra examples would never be used. Fix the "
            "dataset's __len__, or make it yield the same number of examples in every epoch."
        )

    def _too_short_error(self, offset: int) -> DataError:
        expected = self.num_examples or self.position
        return DataError(
            f"{name_of(self.dataset)} ended after {offset} of the expected {expected} examples in epoch "
            f"{self.epoch + 1}. Weft takes the epoch size from __len__ or from an earlier epoch. Fix the dataset's "
            "__len__, or make it yield the same examples in every epoch."
        )


def weighted_batch(feed: Feed, indices: Indices, task: Task, least: int) -> tuple[Any, float]:
    """Load ``indices``, and return the batch with its weight from ``Task.num_examples``.

    ``least`` is the model's minimum batch size. If it is 2, as with BatchNorm, a lone example is padded with a second
    one. The padding does not count toward the weight, so the weights of all ranks still add up to that of the global
    batch.
    """
    batch = feed.batch(indices)
    weight = count_examples(task, batch)
    if len(indices) < least:
        batch = feed.batch(np.append(indices, feed.companion(int(indices[0]))))
    return batch, weight


def length_of(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):  # no __len__, or a torch wrapper around a dataset without one
        return None


def name_of(dataset: Any) -> str:
    return type(dataset).__name__


def is_stateful(dataset: Any) -> bool:
    return hasattr(dataset, "state_dict") and hasattr(dataset, "load_state_dict")


def as_indexable(dataset: Any, index: Index | None, warn: Warn = warnings.warn) -> Any:
    """Return a Reader if ``dataset`` is a ``Shards``, so that it can be indexed. Return other datasets unchanged."""
    if isinstance(dataset, Shards):
        assert index is not None
        return Reader(dataset, index, warn)
    return dataset


def report_once(ctx: Context, text: str) -> None:
    """Send a warning to the run's output, unless any process of the run has already sent it."""
    ctx.emit("warning", text=text, once=True)


def make_feed(train: Any, ctx: Context, relabeled: Any = None) -> Feed:
    """Create this rank's training feed.

    If ``relabeled`` is given, examples are loaded from it instead of ``train``. Label-flipping attackers pass their
    relabeled copy of the training set here.
    """
    config, index = ctx.config, ctx.facts.indexes.get("training")
    workload = ctx.pattern.workload
    where = (
        config.batch,
        workload.local_batch_of(ctx.rank, ctx.world),
        workload.num_local_batches(ctx.world),
        config.seed,
    )
    dataset = as_indexable(train if relabeled is None else relabeled, index, partial(report_once, ctx))
    batches = BatchLoader(dataset, ctx.task, ctx.device, ctx.facts.casting)
    if isinstance(train, Shards):
        assert index is not None
        return IndexedFeed(ShardSampler(index, *where), batches)
    if isinstance(train, IterableDataset):
        return StreamFeed(train, *where, batches)
    # With clients, the partition has already been applied to them.
    partitioner = parse_partitioner(config.partition) if workload.num_clients is None else Random()
    groups = groups_of(train, ctx.task, partitioner)
    return IndexedFeed(Sampler(len(cast(Any, train)), *where, partitioner, *groups), batches)
