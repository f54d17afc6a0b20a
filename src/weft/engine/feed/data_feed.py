"""Feeds, which sample and load a worker's training examples at each step.

The training loop uses only the ``Feed`` protocol. ``next`` returns the indices of a local batch, and ``batch`` loads
all or some of them.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, cast

import numpy as np
from torch.utils.data import IterableDataset

from weft.config import COMMON_PART
from weft.data.mirrors import Warn
from weft.data.partition import DIVIDED, Indices, Random
from weft.data.partition import parse as parse_partitioner
from weft.data.sampler import Draw, Sampler
from weft.data.shard_sampler import ShardSampler
from weft.data.shards import Index, Reader, Shards
from weft.engine.context import Context, Resume
from weft.engine.feed.batches import SPARE_BATCH_SIZE, BatchLoader, count_examples, groups_of
from weft.engine.feed.loading.epochs import Epochs
from weft.engine.feed.loading.global_batches import GlobalBatches
from weft.engine.feed.loading.grouper import Grouper, Groups
from weft.engine.feed.loading.keyed_batches import SampledBatchLoader, make_batch_loader
from weft.engine.feed.loading.loaders import Loaders, Request
from weft.engine.feed.loading.stream_feed import DividedStreamFeed, StreamFeed
from weft.engine.feed.loading.stream_libraries import indivisible_stage, name_of
from weft.engine.feed.loading.streams import StreamReader
from weft.engine.feed.stream_ties import tie_to_task
from weft.errors import DataError
from weft.machine.resource_usage import private_bytes
from weft.task import Task
from weft.utils.manual_pages import with_page

#: Limits for a validation stream, which is read into memory.
MAX_VALIDATION_EXAMPLES = 200_000
MAX_VALIDATION_BYTES = 2 << 30
SERVER = -1  # in place of a rank, for the parameter server that follows the sampler to save its position

Split = Callable[[Indices], list[Indices]]


class Feed(Protocol):
    """One rank's source of training batches. All ranks construct it the same way and call ``next`` in lockstep."""

    batches: BatchLoader
    loaders: Loaders

    def next(self) -> Draw:
        """Return the indices of this rank's part of the next global batch, and the size of that global batch."""

    def batch(self, indices: Indices) -> Any:
        """Load ``indices`` as a batch on the device. They must come from the latest call to ``next``."""

    def examples(self, indices: Indices) -> list[Any]:
        """Fetch examples of the latest global batch, without collating them."""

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
        """Return the state of the training stream or of the task's sampler, or None if there is none to save."""

    def load_stream_state(self, state: Any) -> None: ...


class IndexedFeed:
    """A feed for datasets with random access. A sampler picks the indices, and ``BatchLoader`` loads them.

    ``split`` divides a local batch into the micro-batches that the worker will ask for, which ``loaders`` prepare.
    """

    def __init__(
        self,
        ctx: Context,
        sampler: Sampler | ShardSampler | GlobalBatches,
        batches: BatchLoader,
        loaders: Loaders,
        split: Split,
        epochs: Epochs,
    ) -> None:
        self.ctx = ctx
        self.epochs = epochs
        self.sampler = sampler
        self.batches = batches
        self.loaders = loaders
        self.split = split
        self.missing = batches.missing
        self.companion = sampler.companion
        self._first_size = sampler.num_examples
        self._epoch = -1  # of the latest call to ``begin_epoch``
        self._expected: list[Indices] = []  # the micro-batches of this step that are still to come
        self._number = 0  # of the first of them, counted over all steps
        self._has_loaders = loaders.is_possible and batches.tensors is None

    def begin_epoch(self, epoch: int) -> None:
        """Call the dataset's ``set_epoch``, if it has one and is in another epoch."""
        if not self.epochs.targets:
            return
        self.epochs.move_to(epoch)
        if epoch == self._epoch:
            return
        self._epoch = epoch
        self.loaders.accept_changes()  # loaders never call set_epoch, which may write to shared memory or files
        size = len(self.batches.dataset)
        cast(Sampler, self.sampler).resize(size)
        if size != self._first_size and self.ctx.config.steps is None:
            report_once(
                self.ctx,
                f"set_epoch changes the length of the training set, but the run's {self.ctx.total_steps} steps were "
                f"computed from its first length, {self._first_size}. Use --steps to choose their number.",
            )

    def state_dict(self) -> dict[str, Any]:
        return self.sampler.state_dict() | {"num_examples": self._first_size}  # which identifies the data

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.epochs.targets and state.get("num_examples") == self._first_size:
            latest_epoch = state["epoch"] if state.get("segments") else state["epoch"] - 1
            if latest_epoch >= 0:
                self.begin_epoch(latest_epoch)
            else:
                self._epoch = -1
                cast(Sampler, self.sampler).resize(self._first_size)
            state = {**state, "num_examples": self.sampler.num_examples}
        self.sampler.load_state_dict(state)

    def next(self) -> Draw:
        draw = self._draw()
        if self._has_loaders:
            self.loaders.step()
            self._expect(draw)
        return draw

    def _draw(self) -> Draw:
        self.begin_epoch(self.sampler.epoch)
        draw = self.sampler.next()
        self.batches.epoch = draw.epoch
        return draw

    def _draw_ahead(self) -> Draw | None:
        """Return the next draw in a loader, or None if the worker has to begin a new epoch first."""
        if self.epochs.targets and self.sampler.epoch != self._epoch:
            return None
        return self._draw()

    def peek(self) -> Draw:
        """Return the examples for the witness of a checkpoint, without advancing."""
        return copy.deepcopy(self.sampler).next()

    def _expect(self, draw: Draw) -> None:
        self._number += len(self._expected)
        self._expected = [indices for indices in self.split(draw.indices) if len(indices)]

    def batch(self, indices: Indices) -> Any:
        if not (self._expected and np.array_equal(indices, self._expected[0])):
            return self.batches(indices)
        return self.batches(indices, self._take(self._request))

    def examples(self, indices: Indices) -> list[Any]:
        return self.batches.examples(indices)

    def groups(self, indices: Indices, grouper: Grouper) -> Groups:
        """Load the latest local batch as micro-batches of similar length. ``split`` must not divide it."""

        def request(own: Indices) -> Request:
            pool = grouper.pool(own, self.sampler)
            key = (self.batches.epoch, np.concatenate(pool).tobytes())
            return key, partial(grouper.load, pool, self.examples, self.batches.collated)

        return cast(Groups, self._take(request) if self._expected else request(indices)[1]())

    def _take(self, request: Callable[[Indices], Request]) -> Any:
        """Return the next expected item, from a loader if possible."""
        loaded = self.loaders.take(self._number, *request(self._expected[0]), partial(self._upcoming, request))
        self._number += 1
        del self._expected[0]
        return loaded

    def _request(self, indices: Indices) -> Request:
        return (self.batches.epoch, indices.tobytes()), partial(self.batches.load, indices)

    def _upcoming(self, request: Callable[[Indices], Request], is_own: Callable[[int], bool]) -> Iterator[Request]:
        """Continue with a loader's own copy of the sampler."""
        while True:
            for number, indices in enumerate(self._expected, self._number):
                if is_own(number):
                    yield request(indices)
            draw = self._draw_ahead()
            if draw is None:
                return
            self._expect(draw)

    def spares(self) -> Iterator[Any]:
        count = len(self.batches.dataset)
        for start in range(0, count, SPARE_BATCH_SIZE):
            yield self.batches(np.arange(start, start + SPARE_BATCH_SIZE) % count)

    def cut(self, shares: Sequence[int]) -> None:
        self.sampler.cut(shares)
        self.loaders.close()

    def stream_state(self) -> Any:
        return None

    def load_stream_state(self, state: Any) -> None:
        pass


class SampledFeed(IndexedFeed):
    """A feed whose global batches come from ``Task.train_sampler``."""

    sampler: GlobalBatches

    def _draw(self) -> Draw:
        draw = self.sampler.next()
        self.epochs.move_to(draw.epoch)
        if draw.epoch != self._epoch:
            self._epoch = draw.epoch
            self.loaders.accept_changes()
        self.batches.epoch = self.sampler.step
        return draw

    def _draw_ahead(self) -> Draw | None:
        self.sampler.reporter = None
        return None if self.sampler.latest.last else self._draw()  # training may influence the next epoch

    def draw_at(self, step: int, local_batch: int) -> Draw:
        """Return any local batch of any step. Loaders prepare only this rank's own."""
        sampler = self.sampler
        own_rank = sampler.rank
        sampler.step = step
        if local_batch == own_rank:
            return self.next()
        self._number += len(self._expected)
        self._expected = []
        sampler.rank = local_batch
        draw = self._draw()
        sampler.rank = own_rank
        return draw

    def spares(self) -> Iterator[Any]:
        """Repeat single examples, because the sampler may never combine two adjacent ones."""
        for index in range(len(self.batches.dataset)):
            yield self.batches(np.full(SPARE_BATCH_SIZE, index))

    def peek(self) -> Draw:
        """Return fixed examples, because the sampler cannot be copied. It checks its own position."""
        size = min(SPARE_BATCH_SIZE, len(self.batches.dataset))
        return Draw(np.arange(size), size, epoch=0, last=False)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.sampler.load_state_dict(state)

    def stream_state(self) -> Any:
        return self.sampler.sampler_state()

    def load_stream_state(self, state: Any) -> None:
        self.sampler.restore(state)

    def resume(self, resume: Resume) -> None:
        """Continue from a checkpoint that the feed's context did not have."""
        self.sampler.is_task_changed = resume.is_task_changed
        self.load_state_dict(resume.meta["sampler"])
        self.load_stream_state(resume.parts[COMMON_PART].get("stream"))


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


def as_indexable(dataset: Any, index: Index | None, warn: Warn = warnings.warn) -> Any:
    """Return a Reader if ``dataset`` is a ``Shards``, so that it can be indexed. Return other datasets unchanged."""
    if isinstance(dataset, Shards):
        assert index is not None
        return Reader(dataset, index, warn)
    return dataset


def report_once(ctx: Context, text: str, page: str = "data") -> None:
    """Send a warning to the run's output, unless any process of the run has already sent it."""
    ctx.emit("warning", text=with_page(text, page), once=True)


def read_validation_stream(dataset: Any, seed: int) -> Any:
    """Return the examples of a validation set that is a stream, as a list. Return other datasets unchanged."""
    if not isinstance(dataset, IterableDataset):
        return dataset
    reader = StreamReader(dataset, seed, chunk_size=64, uses_state=False)
    limit_bytes = private_bytes() + MAX_VALIDATION_BYTES
    examples: list[Any] = []
    while reader.cursors:
        examples += reader.pull()
        if len(examples) > MAX_VALIDATION_EXAMPLES or private_bytes() > limit_bytes:
            raise DataError(
                f"The validation stream {name_of(dataset)} exceeds {MAX_VALIDATION_EXAMPLES:,} examples or "
                f"{MAX_VALIDATION_BYTES >> 30} GiB, but each worker keeps it in memory. Shorten it, as with "
                "take(5000), or use a map-style dataset."
            )
    return examples


def divides_stream(stream: Any, ctx: Context) -> bool:
    """Return True if each rank reads only its own shards. A resumed run continues as it began."""
    if ctx.config.partition != DIVIDED:
        return False
    stage = indivisible_stage(stream)
    is_divided = not stage
    if ctx.resume is not None:
        is_divided = "shards" in ctx.resume.meta["sampler"]
    if stage:
        outcome = "Every worker therefore reads the whole stream. Remove that stage to divide it."
        if is_divided:
            outcome = "This run was started that way, and continues so. Start a new run to be sure of its examples."
        report_once(
            ctx,
            f"The stream's stage {stage} may yield other examples if it is applied to each shard, as --partition "
            f"{DIVIDED} does. {outcome}",
            page="streams",
        )
    return is_divided


def epochs_of(dataset: Any, ctx: Context) -> Epochs:
    is_private = ctx.pattern.workload.has_private_data
    return Epochs(dataset, ctx.task, ctx.config.seed, partial(report_once, ctx), is_private)


def make_feed(
    train: Any, ctx: Context, relabeled: Any = None, split: Split | None = None, epochs: Epochs | None = None
) -> Feed:
    """Create this rank's training feed.

    Args:
        relabeled: The dataset to load the examples from instead of ``train``, for a label-flipping attacker.
        split: Divides a local batch into its micro-batches. Without it, the feed starts no loaders.
        epochs: The ``Epochs`` of another feed that reads the same map-style dataset.
    """
    config = ctx.config
    index = ctx.facts.data.indexes.get("training")
    workload = ctx.pattern.workload
    where = (config.batch, workload.local_batch_of(ctx.rank, ctx.world), workload.num_local_batches(ctx.world))
    dataset = as_indexable(train if relabeled is None else relabeled, index, partial(report_once, ctx))
    batches = (SampledBatchLoader if config.sampling else make_batch_loader)(dataset, ctx, "training")

    if isinstance(train, IterableDataset):
        loaders = Loaders(ctx if split else None, train=train)
        feed: StreamFeed
        if divides_stream(train, ctx):
            feed = DividedStreamFeed(train, ctx, batches, loaders)
        else:
            feed = StreamFeed(StreamReader(train, config.seed, config.batch, loaders=loaders, ctx=ctx), *where, batches)
        tie_to_task(feed.reader, ctx)
        return feed

    loaders = Loaders(ctx if split else None, train=dataset, collate=ctx.task.collate)
    epochs = epochs or epochs_of(dataset, ctx)
    sampler: Sampler | ShardSampler | GlobalBatches
    if config.sampling:
        sampler = GlobalBatches(ctx, train, epochs, *where[1:], reporter=ctx.rank if split else SERVER)
    elif isinstance(train, Shards):
        assert index is not None
        sampler = ShardSampler(index, *where, config.seed)
    else:
        # A pattern that forms its own batches has already applied the partition.
        partitioner = Random() if workload.forms_own_batches else parse_partitioner(config.partition)
        labels, keys = groups_of(train, ctx.task, partitioner)
        sampler = Sampler(len(train), *where, config.seed, partitioner, labels, keys)
    kind = SampledFeed if config.sampling else IndexedFeed
    return kind(ctx, sampler, batches, loaders, split or (lambda indices: [indices]), epochs)
