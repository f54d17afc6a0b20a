"""Sequential reading of an ``IterableDataset`` or of its shards, in chunks, from any saved position."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import nullcontext
from typing import Any, NamedTuple

from weft.engine.context import Context
from weft.engine.feed.loading.keyed_batches import one_thread
from weft.engine.feed.loading.loaders import Loaders
from weft.engine.feed.loading.open_stream import Cursor, Mark, OpenStream, Source, Verdict, reopen, sample_of_chunk
from weft.engine.feed.loading.stream_libraries import without_prefetching
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.verification import Check, is_due

OPEN_SHARDS = 8  # the shards that a worker reads in turn, which mixes their examples and lets loaders share the work
MARK_CHUNKS = 16  # the most chunks that a stream with an exact state reads again after a restore
PROGRESS_S = 5.0


class Chunk(NamedTuple):
    examples: list[Any]  # fewer than the chunk size at the end of a shard
    state: Any = None  # after these examples
    mark: Mark | None = None
    verdict: Verdict | None = None  # if the stream was reopened for this chunk
    progress: str = ""  # if set, this is only a message from a replay, and the chunk is still to come


class StreamReader:
    """A reader that yields the chunks of its cursors in an order that depends only on their positions.

    Args:
        cursors_of: Returns this worker's cursors at the start of an epoch.
        uses_state: Whether to position a stream with its ``state_dict``, if it has one, instead of replaying it.
        ctx: The context of the run, if this is its training stream.
    """

    def __init__(
        self,
        dataset: Any,
        seed: int,
        chunk_size: int,
        cursors_of: Callable[[int], list[Cursor]] = lambda epoch: [Cursor()],
        loaders: Loaders | None = None,
        uses_state: bool = True,
        ctx: Context | None = None,
    ) -> None:
        self.source = Source(dataset, seed, chunk_size, uses_state)
        self.cursors_of = cursors_of
        self.loaders = loaders or Loaders()
        self.ctx = ctx
        self.threads: Callable[[], Any] = nullcontext
        self.prefetching: Callable[[], Any] = without_prefetching
        self._progress_s = math.inf
        if ctx is not None:
            facts = ctx.facts.loading
            self.source.uses_state = not facts.replays_stream
            self.source.has_history = facts.replays_epochs
            self.source.is_unrepeatable = facts.is_unrepeatable
            self.source.is_changed = ctx.resume is not None and ctx.resume.is_task_changed
            self._progress_s = min(PROGRESS_S, ctx.config.deadline_s / 5)
            if not facts.is_stream_random:
                self.prefetching = nullcontext
            self.threads = one_thread  # as in a loader
        self._state: Any = None  # the stream's state_dict after the latest chunk, if it was recorded
        self._mark: tuple[int, Any, list[Any]] | None = None  # of the cursor that was read last
        self._is_loader = False
        self._is_restored = False
        self._is_continuous = True  # this process's copy of the stream has read the latest chunk
        self._reads_itself = True  # so that there is a chunk to compare a loader with
        self.begin(0)
        self.loaders.lanes = min(OPEN_SHARDS, len(self.cursors))

    def begin(self, epoch: int, cursors: list[Cursor] | None = None) -> None:
        """Move to the start of ``epoch``, or restore ``cursors`` within it."""
        self.epoch = epoch
        self.cursors = self.cursors_of(epoch) if cursors is None else cursors  # unfinished ones, sorted by lane
        self._open: dict[int, OpenStream] = {}  # by lane
        self._reopening: Generator[str, None, tuple[OpenStream, Verdict]] | None = None
        self._chunk: Chunk | None = None
        if cursors is not None:
            self._is_restored = bool(epoch) or any(cursor.offset for cursor in cursors)
            self._is_continuous = False
            self._reads_itself = not any(cursor.mark for cursor in cursors)
            self._state = cursors[0].state if cursors else None
            self.loaders.close()
        elif epoch and self.cursors and self.cursor.shard is None:
            self.cursor.state = self._state  # from the end of the previous epoch
            if self.source.may_count_passes:
                self.cursor.mark = self._mark

    @property
    def state(self) -> Any:
        """The state_dict of an undivided stream after the latest chunk, even if that ended an epoch."""
        if self._state is None and self._open:
            return self._open[0].state()
        return self._state

    @property
    def cursor(self) -> Cursor:
        """The cursor to read next. Any subset of the cursors, such as a loader's, is read in the same order."""
        return min(self.cursors[:OPEN_SHARDS], key=lambda each: (each.lane // OPEN_SHARDS, each.offset))

    def read(self) -> Chunk:
        """Return the chunk at ``cursor``, until ``advance`` is called."""
        while self._chunk is None:
            if self._reads_itself:
                chunk = self._load()
            else:
                chunk = self.loaders.take(self.cursor.lane, self._key(), self._load, self._upcoming)
            if self.ctx is None or self._accepts(chunk, self.ctx):
                self._chunk = chunk
        self._reads_itself = False
        self._reopening = None
        if self.loaders.processes:
            self._open.pop(self.cursor.lane, None)  # its position is outdated
            self._is_continuous = False
        return self._chunk

    def has_more(self) -> bool:
        """Return True if an undivided stream has more examples in this epoch, without consuming them."""
        if self.cursors:
            self._state = self.state
        return bool(self.cursors and self.read().examples)

    def advance(self, chunk: Chunk) -> None:
        cursor = self.cursor
        if chunk.mark is not None or not cursor.offset:
            cursor.mark = chunk.mark and (chunk.mark.offset, chunk.mark.state, chunk.mark.sample)
        self._mark = cursor.mark
        cursor.offset += len(chunk.examples)
        cursor.state = self._state = chunk.state
        cursor.used = 0
        self._chunk = None
        if len(chunk.examples) < self.source.chunk_size:
            self.cursors.remove(cursor)
            self._open.pop(cursor.lane, None)

    def pull(self) -> list[Any]:
        """Return the examples of the next chunk, or none at the end of the epoch."""
        if not self.cursors:
            return []
        chunk = self.read()
        self.advance(chunk)
        return chunk.examples

    def _accepts(self, chunk: Chunk, ctx: Context) -> bool:
        """Report on a replay, and return True if the chunk can be used."""
        if chunk.progress:
            ctx.emit("replaying", text=chunk.progress)
            return False
        if chunk.verdict is None:
            return True
        if not self.loaders.processes:
            self._report(chunk.verdict, ctx)
            return True

        # A loader has taken over the stream.
        is_workers_mark = self.cursor.lane in self._open
        if chunk.verdict == "same":
            ctx.verifier.passed(Check.LOADER_BATCHES)
        elif chunk.verdict == "different" and is_workers_mark:
            self.loaders.give_up()
            ctx.verifier.repaired(
                Check.LOADER_BATCHES,
                "Training continues without loaders, because a loader read other examples from the stream than the "
                "worker had. Seed the stream, and make its state_dict exact or remove it.",
            )
            return False
        elif chunk.verdict == "different" and not self.source.is_unrepeatable:
            self.loaders.close()
            self._reads_itself = True  # only the worker can repair the stream
            return False
        else:
            ctx.verifier.skipped(Check.LOADER_BATCHES, "A loader took over the stream with no chunk to compare.")
        if self._is_restored:
            self._report(chunk.verdict, ctx)
        return True

    def _report(self, verdict: Verdict, ctx: Context) -> None:
        verifier = ctx.verifier
        check = Check.NEXT_EXAMPLES
        if verdict == "same":
            verifier.passed(check)
        elif verdict == "unmarked":
            verifier.skipped(check, "The checkpoint has no fingerprint of the stream's current epoch.")
        elif verdict == "replayed":
            verifier.repaired(
                check,
                "The training stream yielded other examples when it was restored, so Weft replayed it from its start. "
                "For a faster resume, save all of its state in state_dict, and count epochs in set_epoch.",
            )
        elif self.source.is_changed:
            verifier.skipped(check, "The stream yields other examples, but the task was changed too.")
        else:
            may_differ = self.source.is_unrepeatable or "live_data" in ctx.facts.task.declarations
            verifier.lost(
                check,
                "The training stream yields other examples than before it was restored, so the result may differ from "
                "an undisturbed run. If it shares state with the task, as a curriculum does, give it a state_dict that "
                "includes that state. Otherwise seed it, as in shuffle(seed=0), and sort its files. For a live source, "
                "set live_data = True on the task.",
                is_confirmed=not may_differ and self.source.is_independent(),  # a replay cannot follow a curriculum
            )

    def _key(self) -> tuple[int, int, int]:
        return self.epoch, self.cursor.lane, self.cursor.offset

    def _upcoming(self, is_own: Callable[[int], bool]) -> Iterator[tuple[Any, Callable[[], Chunk]]]:
        self._is_loader = True
        self.source.renew = None  # a new copy would miss the changes that training makes to the worker's
        self.source.remember = None  # the task's attributes do not follow what loaders read
        if self.cursor.shard is None and self.cursor.offset:
            self.cursor.state = self.state

        # The worker's iterators may rely on its threads and sockets, and closing them here could disturb the worker.
        self._inherited = (self._open, self._reopening)
        self._open = {}
        self._reopening = None
        while True:
            self.cursors = [each for each in self.cursors if is_own(each.lane)]
            while self.cursors:
                yield self._key(), self._load
                if not self._latest.progress:
                    self.advance(self._latest)
            self.begin(self.epoch + 1)

    def _load(self) -> Chunk:
        with preserve_host_rng(), self.threads(), self.prefetching():
            self._latest = self._read_or_replay(self.cursor)
        return self._latest

    def _read_or_replay(self, cursor: Cursor) -> Chunk:
        opened = self._open.get(cursor.lane)
        if opened is not None and opened.offset == cursor.offset:
            return self._read(opened, cursor)
        if not cursor.offset and (self._is_continuous or cursor.shard is not None or not self.epoch):
            return self._read(OpenStream(self.source, self.epoch, cursor.shard), cursor)

        # Interrupt a long replay with messages, which also reach the worker if this is a loader.
        self._reopening = self._reopening or reopen(self.source, self.epoch, cursor)
        report_at = time.monotonic() + self._progress_s
        while True:
            try:
                progress = next(self._reopening)
            except StopIteration as end:
                self._reopening = None
                opened, verdict = end.value
                return self._read(opened, cursor, verdict)
            if time.monotonic() > report_at:
                return Chunk([], progress=progress)

    def _read(self, opened: OpenStream, cursor: Cursor, verdict: Verdict | None = None) -> Chunk:
        self._open[cursor.lane] = opened
        self._is_continuous = True
        size = self.source.chunk_size
        number = cursor.offset // size + 1
        is_marked = is_due(number) or number % MARK_CHUNKS == 0 or verdict in ("different", "unmarked")
        before = cursor.state
        if is_marked and before is None and cursor.offset:
            before = opened.state()
        examples = opened.read()

        # A state_dict may be slow, so it is recorded only if the stream cannot be asked for it at a checkpoint.
        state = None
        if cursor.shard is not None or self._is_loader or len(examples) < size:
            state = opened.state()
        mark = None
        if is_marked and len(examples) == size and self.ctx is not None:
            mark = Mark(cursor.offset, before, sample_of_chunk(examples))
        return Chunk(examples, state, mark, verdict)
