"""Which workers take part in a run with servers, whether there are enough, and which of them wait for work."""

from __future__ import annotations

import math
from collections.abc import Set as AbstractSet

from weft.errors import DeadlineExceeded
from weft.patterns.parameter_server.work_queue import Patience

DEADLINES = 10  # to wait for workers: one that computes a share gives no sign of life either


class WorkerPresence:
    """Counts workers that come and go. ``now`` is always the time of a clock that only runs forward, in seconds."""

    def __init__(self, workers: int, fewest: int, is_open: bool, patience: Patience, deadline_s: float) -> None:
        """``fewest``: the run waits while there are less; ``is_open``: others may join; ``patience``: how long one that is
        quick waits for the others."""
        self.workers = set(range(workers))
        self.fewest, self.is_open, self.deadline_s = fewest, is_open, deadline_s
        self.awaited = set(self.workers)  # whose own shares are left to them, as long as they answer
        self.idle: list[int] = []  # who has asked for work, in this order
        self.patience = patience
        self._silent_since = self._too_few_since = math.inf

    @property
    def are_too_few(self) -> bool:
        return self._too_few_since < math.inf

    def ask(self, worker: int, now: float) -> bool:
        """A worker wants something to do. True if it has not been there before."""
        is_new = worker not in self.workers
        self.workers.add(worker)
        self.awaited.add(worker)
        if worker not in self.idle:
            self.idle.append(worker)
            self.patience.ends(worker, now)
        return is_new

    def leave(self, worker: int) -> None:
        """A worker is gone."""
        self.workers.discard(worker)
        self.awaited.discard(worker)
        if worker in self.idle:
            self.idle.remove(worker)

    def waits(self, now: float) -> list[float]:
        """The seconds that idle workers still wait before they go ahead of the others."""
        return [left for worker in self.idle if (left := self.patience.left(worker, now))]

    def count(self, now: float) -> None:
        """Update ``are_too_few``."""
        if len(self.workers) >= self.fewest:
            self._too_few_since = math.inf
        elif self.is_open and not self.are_too_few:
            self._too_few_since = now

    def check(self, silent: AbstractSet[int], now: float) -> None:
        """DeadlineExceeded if all workers have been silent, or too few have been there, for long."""
        if not self.workers or not silent >= self.workers:
            self._silent_since = math.inf
        else:
            self._silent_since = min(self._silent_since, now)
            if now - self._silent_since > DEADLINES * self.deadline_s:
                raise DeadlineExceeded(
                    f"no worker has given a sign of life for {DEADLINES} deadlines of {self.deadline_s:g} s",
                    tuple(sorted(self.workers)),
                )
        if now - self._too_few_since > DEADLINES * self.deadline_s:
            raise DeadlineExceeded(
                f"{len(self.workers)} of at least {self.fewest} workers are there, and nobody has joined for {DEADLINES} deadlines of "
                f"{self.deadline_s:g} s"
            )
