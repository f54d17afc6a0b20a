"""The coordinator's record of connected and idle workers."""

from __future__ import annotations

import math
from collections.abc import Set as AbstractSet

from weft.errors import DeadlineExceeded
from weft.patterns.parameter_server.work_queue import Patience
from weft.utils.name_lists import counted

DEADLINES = 10  # wait this many timeouts, because a worker sends no heartbeats while it computes


class WorkerPresence:
    """A record of which workers are in the run and which of them are waiting for work.

    The ``now`` argument of each method is a ``time.monotonic()`` value.
    """

    def __init__(self, workers: int, min_workers: int, is_open: bool, patience: Patience, deadline_s: float) -> None:
        """Initialize the record.

        Args:
            workers: The initial number of workers.
            min_workers: The minimum number of workers. An elastic run pauses while it has fewer.
            is_open: Whether the run is elastic, so that more workers may join.
            patience: Decides how long a fast worker waits for the others before it runs ahead.
            deadline_s: The communication timeout, in seconds.
        """
        self.workers = set(range(workers))
        self.min_workers = min_workers
        self.is_open = is_open
        self.deadline_s = deadline_s
        self.awaited = set(self.workers)  # their own local batches are reserved for them while they respond
        self.idle: list[int] = []  # workers that have asked for work, in order of arrival
        self.patience = patience
        self._silent_since = self._too_few_since = math.inf

    @property
    def are_too_few(self) -> bool:
        return self._too_few_since < math.inf

    def ask(self, worker: int, now: float) -> bool:
        """Record a worker's request for work. Return True if the worker has just joined the run."""
        is_new = worker not in self.workers
        self.workers.add(worker)
        self.awaited.add(worker)
        if worker not in self.idle:
            self.idle.append(worker)
            self.patience.record_finish(worker, now)
        return is_new

    def leave(self, worker: int) -> None:
        self.workers.discard(worker)
        self.awaited.discard(worker)
        if worker in self.idle:
            self.idle.remove(worker)

    def waits(self, now: float) -> list[float]:
        """Return the seconds until each idle worker may run ahead of the others, omitting workers that already may."""
        return [left for worker in self.idle if (left := self.patience.remaining_s(worker, now))]

    def count(self, now: float) -> None:
        """Start or reset the timer that measures how long an elastic run has had too few workers."""
        if len(self.workers) >= self.min_workers:
            self._too_few_since = math.inf
        elif self.is_open and not self.are_too_few:
            self._too_few_since = now

    def check(self, silent: AbstractSet[int], now: float) -> None:
        """Raise DeadlineExceeded if the run has been stalled for ``DEADLINES`` times the timeout.

        A run is stalled while all of its workers are unresponsive (``silent``), or while it has too few workers.
        """
        if not self.workers or not silent >= self.workers:
            self._silent_since = math.inf
        else:
            self._silent_since = min(self._silent_since, now)
            if now - self._silent_since > DEADLINES * self.deadline_s:
                raise DeadlineExceeded(
                    f"No worker has sent a heartbeat for {DEADLINES * self.deadline_s:g} s. Check the workers' logs, "
                    "or increase --deadline.",
                    tuple(sorted(self.workers)),
                )
        if now - self._too_few_since > DEADLINES * self.deadline_s:
            raise DeadlineExceeded(
                f"The run needs at least {counted(self.min_workers, 'worker')}, but has "
                f"{len(self.workers)} after waiting {DEADLINES * self.deadline_s:g} s for more to join. Start more "
                "workers, or increase --deadline to wait longer."
            )
