"""The coordinator's queue of local batches.

Each global batch is split into a fixed number of local batches (``Share``). Any free worker can compute any of them, so
a slow or lost worker only delays the local batch that it is working on.

A global batch is closed, and becomes one update, when all but ``backups`` of its local batches are done (Chen et al.
2016). Work on batch b can start once every batch before ``b - staleness`` is closed (Ho et al. 2013). If updates are
applied in batch order, no gradient is then more than ``staleness`` updates old.

The queue assigns no work beyond the next evaluation or checkpoint, so no batch is partly done at that point.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple


class Share(NamedTuple):
    batch: int
    share: int


@dataclass
class _Open:
    """The progress of an unfinished global batch.

    Each of its local batches is unassigned (``free``), assigned to a worker (``held``) or finished (``done``).
    """

    free: set[int]
    held: dict[int, int] = field(default_factory=dict)  # the worker of each local batch
    done: set[int] = field(default_factory=set)
    weight: float = 0.0  # the total weight of those that are done


class WorkQueue:
    """A queue that assigns local batches to workers within the staleness bound.

    Args:
        shares: The number of local batches per global batch.
        begin: The first global batch that is not finished yet.
        staleness: The number of batches that a worker may run ahead. 0 is synchronous, and None is unbounded.
        backups: The number of slowest local batches to drop from each global batch.
        start: The number of initial batches that are synchronous regardless of ``staleness``.
        closed: The batches after ``begin`` that are already finished.
    """

    def __init__(
        self,
        shares: int,
        begin: int,
        staleness: int | None = 0,
        backups: int = 0,
        start: int = 0,
        closed: Collection[int] = (),
    ) -> None:
        self.shares = shares
        self.staleness = staleness
        self.backups = backups
        self.start = start
        self.lowest = begin  # all earlier batches are closed
        self._closed = set(closed)  # closed batches above ``lowest``
        self.begun = max([begin, *(batch + 1 for batch in closed)])  # the first batch that has not started
        self.limit = self.begun  # the next pause; only earlier batches may start
        self.closed = begin + len(self._closed)  # the number of closed batches in the whole run
        self._open = {b: self._all_free() for b in range(begin, self.begun) if b not in self._closed}  # started batches

    def _all_free(self) -> _Open:
        return _Open(set(range(self.shares)))

    @property
    def bound(self) -> int | None:
        """The staleness bound that currently applies."""
        return 0 if self.lowest < self.start else self.staleness

    def is_open(self, batch: int) -> bool:
        return self.lowest <= batch < self.limit and batch not in self._closed

    def take(self, worker: int, ahead: bool = True, reachable: Collection[int] = ()) -> Share | None:
        """Assign a local batch to ``worker``, or return None if there is no work that it may start.

        Args:
            worker: The worker's rank. The local batch with the same index is preferred.
            ahead: Whether the worker may start a new global batch while earlier ones are unfinished.
            reachable: The responsive workers. In synchronous training, the local batch with a worker's rank is reserved
                for that worker, so that a task that counts its calls sees one call per step, as in a single process.
        """
        left_to = set(reachable) - {worker} if self.bound == 0 else set()
        for batch in self._startable(ahead):
            free = self._open[batch].free if batch in self._open else set(range(self.shares))
            if free := free - left_to:
                share = worker if worker in free else min(free)
                opened = self._begin(batch)
                opened.free.remove(share)
                opened.held[share] = worker
                return Share(batch, share)
        return None

    def _startable(self, ahead: bool) -> Iterator[int]:
        yield from sorted(self._open)
        bound = self.limit if self.bound is None else min(self.limit, self.lowest + self.bound + 1)
        if self.begun < bound and (ahead or not self._open):
            yield self.begun

    def _begin(self, batch: int) -> _Open:
        if batch not in self._open:
            self._open[batch] = self._all_free()
            self.begun = batch + 1
        return self._open[batch]

    def done(self, share: Share, weight: float = 1.0) -> list[int]:
        """Mark a local batch as done. Duplicate and late results are ignored.

        ``weight`` is its number of examples. With backup workers, a global batch completes without its slowest local
        batches, but only if the finished ones have a nonzero total weight.

        Returns:
            The sorted indices of the local batches to aggregate if this completes the global batch, or else an empty
            list.
        """
        batch = self._open.get(share.batch)
        if batch is None or share.share in batch.done:
            return []
        batch.done.add(share.share)
        batch.free.discard(share.share)
        batch.held.pop(share.share, None)
        batch.weight += weight
        if len(batch.done) < (self.shares - self.backups if batch.weight else self.shares):
            return []
        del self._open[share.batch]
        self._closed.add(share.batch)
        self.closed += 1
        while self.lowest in self._closed:
            self._closed.remove(self.lowest)
            self.lowest += 1
        return sorted(batch.done)

    def lost(self, worker: int) -> None:
        """Unassign the local batches of a lost worker."""
        for batch in self._open.values():
            for share, holder in list(batch.held.items()):
                if holder == worker:
                    del batch.held[share]
                    batch.free.add(share)

    def pause(self, batch: int) -> None:
        """Assign no work from global batch ``batch`` onward. Batches that have already started may still finish."""
        self.limit = max(batch, self.begun)


class Patience:
    """A timer that makes an idle worker wait for the others before it starts a later global batch.

    The wait is ``shares`` times the median duration of a local batch. Workers of similar speed therefore stay
    synchronous, while a much slower worker does not block the rest.
    """

    def __init__(self, shares: float) -> None:
        self.shares = shares
        self._begun: dict[int, float] = {}
        self._waits: dict[int, float] = {}
        self._took: deque[float] = deque(maxlen=32)

    def record_start(self, worker: int, now: float) -> None:
        self._begun[worker] = now

    def record_finish(self, worker: int, now: float) -> None:
        """Record that the worker has finished and asks for more work."""
        if (begun := self._begun.pop(worker, None)) is not None:
            self._took.append(now - begun)
        self._waits[worker] = now

    def remaining_s(self, worker: int, now: float) -> float:
        """Return the seconds that the worker must still wait."""
        if not self.shares:
            return 0.0
        usual = statistics.median(self._took) if self._took else math.inf
        return max(0.0, self._waits.get(worker, now) + self.shares * usual - now)
