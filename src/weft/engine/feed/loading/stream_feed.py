"""The training feeds for an ``IterableDataset``: one in which every rank reads everything, and one that divides it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from weft.config import MARKED
from weft.data.partition import Indices
from weft.data.sampler import Draw, bounds_of, opposite, part_of
from weft.data.seeding import keyed
from weft.engine.context import Context
from weft.engine.feed.batches import SPARE_BATCH_SIZE, BatchLoader
from weft.engine.feed.loading.grouper import Grouper, Groups
from weft.engine.feed.loading.loaders import Loaders
from weft.engine.feed.loading.open_stream import Cursor, sample_of_chunk
from weft.engine.feed.loading.stream_libraries import count_shards, is_webdataset, length_of, name_of
from weft.engine.feed.loading.streams import StreamReader
from weft.errors import ConfigError, DataError
from weft.resilience.state_broadcast import all_gather_state
from weft.utils.manual_pages import with_page
from weft.verification import BatchSchedule

MAX_SPARE_BATCHES = 8  # the most spare batches that a stream offers
SHARD_CHUNK = 32  # the examples that are read from one shard in a row
LONG_REPLAY = 256  # batches


class StreamFeed:
    """A feed in which every rank reads the whole stream and keeps its part of each global batch.

    The global batches therefore do not depend on the world size. A chunk of ``reader`` is one global batch.
    """

    def __init__(self, reader: StreamReader, batch: int, rank: int, world: int, batches: BatchLoader) -> None:
        self.reader = reader
        self.loaders = reader.loaders
        self.name = name_of(reader.source.dataset)
        self.size = batch
        self.rank = rank
        self.world = world
        self.batches = batches
        self.num_examples = length_of(reader.source.dataset)  # per epoch
        self._schedule = BatchSchedule()
        self.position = 0  # the examples that all ranks have taken in this epoch
        self._bounds: Sequence[int] = range(world + 1)
        self._newest: list[Any] = []  # the examples that the latest step may use
        self._first = 0  # their position in the epoch
        self.missing = batches.missing

    def next(self) -> Draw:
        self.loaders.step()
        examples = self.reader.pull()
        if not examples and self.position:
            self._end_epoch()
            examples = self.reader.pull()
        self._newest = examples
        self._first = self.position
        ctx = self.reader.ctx
        if ctx is not None and self.world > 1 and self._schedule.advance(self.reader.epoch):
            position = [self.reader.epoch, self.position]
            ctx.emit("batch", part=self.rank, position=position, sample=sample_of_chunk(examples))

        is_last = len(examples) < self.size
        if self.position + len(examples) == self.num_examples and not self.reader.has_more():
            self.reader.pull()
            is_last = True
        return self._draw(*part_of(len(examples), self._bounds, self.rank), len(examples), is_last)

    def _draw(self, begin: int, end: int, total: int, is_last: bool) -> Draw:
        """Advance by a global batch of ``total`` examples, of which this rank has those from ``begin`` to ``end``."""
        epoch = self.batches.epoch = self.reader.epoch
        if not total:
            raise DataError(f"{self.name} yielded no examples in epoch {epoch + 1}.")
        draw = Draw(self.position + np.arange(begin, end), total, epoch, is_last)
        self.position += total
        if is_last:
            self._end_epoch()
        elif self.num_examples is not None and self.position > self.num_examples:
            self._on_wrong_length(f"yielded more than {self.num_examples} examples")
        return draw

    def batch(self, indices: Indices) -> Any:
        return self.batches.of(self.examples(indices), indices)

    def examples(self, indices: Indices) -> list[Any]:
        return [self._newest[i - self._first] for i in indices.tolist()]

    def groups(self, indices: Indices, grouper: Grouper) -> Groups:
        """Load the latest local batch as micro-batches of similar length."""
        return grouper.load(grouper.pool(indices, self), self.examples, self.batches.collated)

    def local_batch(self, rank: int) -> Indices:
        """Return any rank's part of the latest global batch of an undivided stream."""
        return self._first + np.arange(*part_of(len(self._newest), self._bounds, rank))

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
            "stream": self.name,
            "batch": self.size,
            "num_examples": self.num_examples,
            "seed": self.reader.source.seed,
            "epoch": self.reader.epoch,
            "drawn": self.position,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        current = self.state_dict()
        for what in ("stream", "batch", "seed", "shards"):
            if state.get(what) != current.get(what):
                raise ConfigError(
                    f"Cannot resume the data stream: the checkpoint was saved with {what}={state.get(what)!r}, but "
                    f"this run has {what}={current.get(what)!r}. Resume with the original {what}, or start a new run."
                )
        self.position = state["drawn"]
        self.reader.begin(state["epoch"], [Cursor(offset=self.position)])

    def stream_state(self) -> Any:
        mark = self.reader.cursor.mark if self.reader.cursors else None
        return {MARKED: (self.reader.state, mark)}

    def load_stream_state(self, state: Any) -> None:
        state, mark = state[MARKED] if state else (None, None)  # a joining worker gets only the position
        self.reader.begin(self.reader.epoch, [Cursor(offset=self.position, state=state, mark=mark)])
        if self.loaders.is_auto and self.position > LONG_REPLAY * self.size:
            self.loaders.count = 1  # a loader that starts later may have to replay the stream a second time

    def _end_epoch(self) -> None:
        if self.num_examples is not None and self.position < self.num_examples:
            self._on_wrong_length(f"ended after {self.position} of the expected {self.num_examples} examples")
        elif self.num_examples is not None and self.position > self.num_examples:
            self._on_wrong_length(f"yielded more than {self.num_examples} examples")
        self.position = 0
        self.reader.begin(self.reader.epoch + 1)

    def _on_wrong_length(self, what: str) -> None:
        """Raise DataError, or warn for a WebDataset, if the run's length was computed from the wrong ``__len__``."""
        ctx = self.reader.ctx
        if ctx is None or ctx.config.steps is not None:
            return
        text = (
            f"{self.name} {what} in epoch {self.reader.epoch + 1}. Weft converts epochs to steps with __len__, so the "
            "run would not have the requested number of epochs. Fix the dataset's __len__, or use --steps."
        )
        if not is_webdataset(self.reader.source.dataset):
            raise DataError(text)
        self.num_examples = None  # with_length() is only meant as an estimate
        ctx.emit("warning", text=with_page(text, "streams"), once=True)


class DividedStreamFeed(StreamFeed):
    """A feed in which each rank reads only its own shards, which are reassigned in every epoch.

    The sizes of the shards are unknown, so the ranks exchange their counts at each step. A rank that has run out gets
    empty local batches until the epoch ends. ``stream_state`` is a collective too.
    """

    def __init__(self, dataset: Any, ctx: Context, batches: BatchLoader, loaders: Loaders) -> None:
        workload = ctx.pattern.workload
        self.ctx = ctx
        self.shards = count_shards(dataset)
        self.rank = workload.local_batch_of(ctx.rank, ctx.world)
        self.world = workload.num_local_batches(ctx.world)
        #: The first rank of each local batch. The ranks that split a model read the same shards.
        by_part = {workload.local_batch_of(rank, ctx.world): rank for rank in reversed(range(ctx.world))}
        self.readers = [by_part[part] for part in range(self.world)]
        reader = StreamReader(dataset, ctx.config.seed, SHARD_CHUNK, self._cursors_of, loaders, ctx=ctx)
        super().__init__(reader, ctx.config.batch, self.rank, self.world, batches)
        self.num_examples = None

    def _cursors_of(self, epoch: int) -> list[Cursor]:
        order = keyed(self.ctx.config.seed, "shards", epoch).permutation(self.shards).tolist()
        return [Cursor(shard, lane) for lane, shard in enumerate(order[self.rank :: self.world])]

    def next(self) -> Draw:
        self.loaders.step()
        begin, end = part_of(self.size, self._bounds, self.rank)
        examples: list[Any] = []
        while (unused := self._unused()) and len(examples) < end - begin:
            taken = unused[: end - begin - len(examples)]
            self.reader.cursor.used += len(taken)
            examples += taken

        # The size of each local batch, and then the number of examples that are known to be left.
        counts = torch.zeros(self.world + 1, dtype=torch.float64, device="cpu")
        if self.readers[self.rank] == self.ctx.rank:
            counts[self.rank] = len(examples)
            counts[-1] = len(unused)
        self.ctx.link.all_reduce([counts], "sum")
        begin = int(counts[: self.rank].sum())
        self._first = self.position + begin
        self._newest = examples or self._newest
        return self._draw(begin, begin + len(examples), int(counts[:-1].sum()), is_last=not counts[-1])

    def _unused(self) -> list[Any]:
        """Return the rest of the current chunk, or of the next one that has any. It is empty if all shards ended."""
        while self.reader.cursors:
            chunk = self.reader.read()
            unused = chunk.examples[self.reader.cursor.used :]
            if unused:
                return unused
            self.reader.advance(chunk)
        return []

    def spares(self) -> Iterator[Any]:
        if not self._newest:  # this rank has had no example since it started
            self._newest = StreamReader(self.reader.source.dataset, self.ctx.config.seed, SHARD_CHUNK).pull()
        return super().spares()

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"shards": self.shards}

    def stream_state(self) -> Any:
        gathered = all_gather_state(self.ctx.link, [tuple(vars(cursor).values()) for cursor in self.reader.cursors])
        return [gathered[rank] for rank in self.readers]

    def load_stream_state(self, state: Any) -> None:
        if len(state) == self.world:
            cursors = [Cursor(*fields) for fields in state[self.rank]]
        else:  # divide the unfinished shards among the new ranks
            unfinished = [Cursor(*fields) for rank_cursors in state for fields in rank_cursors]
            cursors = sorted(unfinished, key=lambda cursor: cursor.lane)[self.rank :: self.world]
            for lane, cursor in enumerate(cursors):
                cursor.lane = lane
        self.reader.begin(self.reader.epoch, cursors)
