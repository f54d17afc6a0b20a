"""Attribution of a SIGKILL to the kernel's out-of-memory killer."""

from __future__ import annotations

import time
from collections.abc import Callable

POLL_S = 1.0
EXIT_S = 10.0  # how long a killed process may take to release its memory and exit


class OomKills:
    """The recent kills in a cgroup that no process's death has been attributed to.

    The kernel counts a kill before it sends the signal, but does not record the victim. A kill therefore explains one
    death within ``EXIT_S``, of a process that was running at the time.

    Args:
        read_count: Returns the cgroup's number of kills so far.
    """

    def __init__(self, read_count: Callable[[], int], clock: Callable[[], float] = time.monotonic) -> None:
        self._read_count = read_count
        self._clock = clock
        self._count = read_count()
        self._read_at = clock()
        self._seen_at: dict[int, float] = {}  # by the kill's number, which starts at 0

    def update(self) -> int:
        """Read the counter and return its value."""
        now = self._clock()
        count = max(self._count, self._read_count())  # a failed read returns 0
        self._seen_at = {number: at for number, at in self._seen_at.items() if now - at <= EXIT_S}
        self._seen_at |= dict.fromkeys(range(self._count, count), now)
        self._count = count
        self._read_at = now
        return count

    def poll(self) -> None:
        """Record the time of new kills. Call this at least every ``POLL_S`` while processes run."""
        if self._clock() - self._read_at >= POLL_S:
            self.update()

    def claim(self, count_at_start: int) -> bool:
        """Attribute a kill to a process that has just died of SIGKILL. Return False if none can explain its death."""
        self.update()
        for number in self._seen_at:
            if number >= count_at_start:
                del self._seen_at[number]
                return True
        return False
