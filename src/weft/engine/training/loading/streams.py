"""Sequential reading of an ``IterableDataset`` or of its shards, from any saved position.

A stream is read in chunks. The global generators are seeded from the position of each chunk, so a random stream yields
the same examples in every process.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

from weft.data.seeding import key_int
from weft.engine.context import Context
from weft.engine.training.loading.keyed_batches import one_thread
from weft.engine.training.loading.loaders import Loaders
from weft.engine.training.object_parts import has_state_dict
from weft.engine.training.rng_state import preserve_host_rng, seed_everything
from weft.errors import DataError
from weft.internals.integrations import HUGGING_FACE_STREAMS, WEBDATASET

OPEN_SHARDS = 8  # the shards that a worker reads in turn, which mixes their examples and lets loaders share the work


@dataclass
class Cursor:
    """A position in one shard, or in the whole stream if ``shard`` is None."""

    shard: int | None = None
    lane: int = 0  # the shard's place in the worker's list for this epoch
    offset: int = 0  # the examples before the current chunk
    state: Any = None  # the stream's state_dict at ``offset``, or None to replay up to there
    used: int = 0  # the examples that were taken from the current chunk


class Chunk(NamedTuple):
    examples: list[Any]  # fewer than the chunk size at the end of a shard
    state: Any  # after these examples


@dataclass
class OpenStream:
    stream: Any
    iterator: Iterator[Any]
    offset: int


class StreamReader:
    """A reader that yields the chunks of its cursors in an order that depends only on their positions.

    Args:
        cursors_of: Returns this worker's cursors at the start of an epoch.
        uses_state: Whether to position a stream with its ``state_dict``, if it has one, instead of replaying it.
        is_single_threaded: Whether to compute with one thread, as a loader does.
    """

    def __init__(
        self,
        dataset: Any,
        seed: int,
        chunk_size: int,
        cursors_of: Callable[[int], list[Cursor]] = lambda epoch: [Cursor()],
        loaders: Loaders | None = None,
        uses_state: bool = True,
        is_single_threaded: bool = False,
    ) -> None:
        self.dataset = dataset
        self.seed = seed
        self.chunk_size = chunk_size
        self.cursors_of = cursors_of
        self.loaders = loaders or Loaders()
        self.uses_state = uses_state
        self.threads = one_thread if is_single_threaded else nullcontext
        self._state: Any = None  # the stream's state_dict after the latest chunk, if it was recorded
        self._is_loader = False
        self.begin(0)
        self.loaders.lanes = min(OPEN_SHARDS, len(self.cursors))

    @classmethod
    def of(cls, dataset: Any, ctx: Context, loaders: Loaders, chunk_size: int, **more: Any) -> StreamReader:
        """Create the reader of a run's training stream."""
        return cls(
            dataset,
            ctx.config.seed,
            chunk_size,
            loaders=loaders,
            uses_state=not ctx.facts.loading.replays_stream,
            is_single_threaded=ctx.config.keys_examples,
            **more,
        )

    def begin(self, epoch: int, cursors: list[Cursor] | None = None) -> None:
        """Move to the start of ``epoch``, or to ``cursors`` within it."""
        self.epoch = epoch
        self.cursors = self.cursors_of(epoch) if cursors is None else cursors  # unfinished ones, sorted by lane
        self._open: dict[int, OpenStream] = {}  # by lane
        if cursors is not None:
            self.loaders.close()

    def restore(self, state: Any) -> None:
        """Continue an undivided stream from ``state``. At the start of an epoch, it is from the end of the last one."""
        self._state = state
        if self.cursor.offset:
            self.cursor.state = state
        elif state is not None and self.uses_state:
            # A restored stream either has an empty pass left, which this uses up, or starts the next one.
            self.dataset.load_state_dict(copy.deepcopy(state))
            with preserve_host_rng():
                if list(islice(self.dataset, 1)):
                    self.dataset.load_state_dict(state)

    @property
    def state(self) -> Any:
        """The state_dict of an undivided stream after the latest chunk, even if that ended an epoch."""
        if self._state is None and self._open:
            return self._state_of(self._open[0].stream)
        return self._state

    def _state_of(self, stream: Any) -> Any:
        return stream.state_dict() if self.uses_state and has_state_dict(stream) else None

    @property
    def cursor(self) -> Cursor:
        """The cursor to read next. Any subset of the cursors, such as a loader's, is read in the same order."""
        return min(self.cursors[:OPEN_SHARDS], key=lambda each: (each.lane // OPEN_SHARDS, each.offset))

    def read(self) -> Chunk:
        """Return the chunk at ``cursor``. Call ``advance`` before the next one."""
        if self.loaders.processes:
            self._open = {}  # their positions are outdated
        chunk: Chunk = self.loaders.take(self.cursor.lane, self._key(), self._load, self._upcoming)
        return chunk

    def advance(self, chunk: Chunk) -> None:
        cursor = self.cursor
        cursor.offset += len(chunk.examples)
        cursor.state = self._state = chunk.state
        cursor.used = 0
        if len(chunk.examples) < self.chunk_size:
            self.cursors.remove(cursor)
            self._open.pop(cursor.lane, None)

    def pull(self) -> list[Any]:
        """Return the examples of the next chunk, or none at the end of the epoch."""
        if not self.cursors:
            return []
        chunk = self.read()
        self.advance(chunk)
        return chunk.examples

    def _key(self) -> tuple[int, int, int]:
        return self.epoch, self.cursor.lane, self.cursor.offset

    def _upcoming(self, is_own: Callable[[int], bool]) -> Iterator[tuple[Any, Callable[[], Chunk]]]:
        self._is_loader = True
        if self.cursor.shard is None and self.cursor.offset:
            self.cursor.state = self.state

        # The worker's iterators may rely on its threads and sockets, and closing them here could disturb the worker.
        self._inherited = self._open
        self._open = {}
        while True:
            self.cursors = [each for each in self.cursors if is_own(each.lane)]
            while self.cursors:
                yield self._key(), self._load
                self.advance(self._latest)
            self.begin(self.epoch + 1)

    def _load(self) -> Chunk:
        cursor = self.cursor
        with preserve_host_rng(), self.threads():
            opened = self._open.get(cursor.lane)
            if opened is None or opened.offset != cursor.offset:
                opened = self._open[cursor.lane] = self._open_at(cursor)
            examples = self._read_seeded(opened, cursor)

        # A state_dict may be slow, so it is recorded only if the stream cannot be asked for it at a checkpoint.
        state = None
        if cursor.shard is not None or self._is_loader or len(examples) < self.chunk_size:
            state = copy.deepcopy(self._state_of(opened.stream))
        self._latest = Chunk(examples, state)
        return self._latest

    def _open_at(self, cursor: Cursor) -> OpenStream:
        seed = key_int(self.seed, *self._seed_key(cursor))
        stream = stream_of(self.dataset, self.epoch, cursor.shard, seed)
        is_restored = self.uses_state and cursor.state is not None
        if is_restored:
            stream.load_state_dict(cursor.state)
        seed_everything(seed)
        opened = OpenStream(stream, iter(stream), cursor.offset if is_restored else 0)
        while opened.offset < cursor.offset:
            if len(self._read_seeded(opened, cursor)) < self.chunk_size:
                raise DataError(
                    f"{name_of(self.dataset)} ended after {opened.offset} examples in epoch {self.epoch + 1}, but the "
                    f"run had already read {cursor.offset}. Restore the data, or start a new run."
                )
        return opened

    def _read_seeded(self, opened: OpenStream, cursor: Cursor) -> list[Any]:
        seed_everything(key_int(self.seed, *self._seed_key(cursor), opened.offset))
        examples: list[Any] = []
        try:
            examples.extend(islice(opened.iterator, self.chunk_size))
        except Exception as error:
            where = "the stream" if cursor.shard is None else f"shard {cursor.shard}"
            error.add_note(f"This happened while reading example {opened.offset + len(examples)} of {where}.")
            raise
        opened.offset += len(examples)
        return examples

    def _seed_key(self, cursor: Cursor) -> tuple[str | int, ...]:
        return ("stream", self.epoch) if cursor.shard is None else ("shard", self.epoch, cursor.shard)


def stream_of(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Return the stream, or one shard of it, set up for ``epoch``."""
    if is_webdataset(dataset):
        dataset = seeded_webdataset(dataset, epoch, shard, seed)
    elif shard is not None:
        dataset = dataset.shard(dataset.num_shards, shard)
    if hasattr(dataset, "set_epoch"):
        dataset.set_epoch(epoch)
    return dataset


def count_shards(dataset: Any) -> int:
    """Return the number of shards that can be read separately, or 0 if the stream has none."""
    if isinstance(dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ())):
        HUGGING_FACE_STREAMS.require()
    if not is_webdataset(dataset):
        return getattr(dataset, "num_shards", 0) if hasattr(dataset, "shard") else 0
    source = dataset.pipeline[0]
    is_plain = isinstance(source, sys.modules["webdataset"].SimpleShardList) and dataset.repetitions == 1
    return len(source.urls) if is_plain else 0


def is_webdataset(dataset: Any) -> bool:
    return "webdataset" in sys.modules and isinstance(dataset, sys.modules["webdataset"].DataPipeline)


def seeded_webdataset(dataset: Any, epoch: int, shard: int | None, seed: int) -> Any:
    """Copy a WebDataset pipeline, so that it neither splits itself by rank nor shuffles by the clock."""
    WEBDATASET.require()
    wds = sys.modules["webdataset"]
    dropped = [wds.single_node_only, wds.split_by_node, wds.split_by_worker]
    if shard is not None:
        dropped.append(wds.compat.check_empty)
    result = copy.copy(dataset)
    result.pipeline = [copy.copy(stage) for stage in dataset.pipeline if stage not in dropped]
    for number, stage in enumerate(result.pipeline):
        if isinstance(stage, wds.detshuffle):
            stage.epoch += epoch
        elif getattr(stage, "f", None) is wds.filters._shuffle and stage.kw.get("seed") is stage.kw.get("rng") is None:
            stage.kw = stage.kw | {"seed": seed + number}
    if shard is not None:
        result.pipeline[0].urls = [result.pipeline[0].urls[shard]]
    return result


def length_of(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):  # no __len__, or a torch wrapper around a dataset without one
        return None


def name_of(dataset: Any) -> str:
    return type(dataset).__name__
