"""The time during which this process's timeouts do not expire: after a suspension, and while a peer is saving or
is stopped in a debugger.
"""

from __future__ import annotations

import math
import signal
import time

EXTEND = signal.SIGURG  # from the launcher; a process without a handler ignores it
TICK_S = 0.2
SUSPENDED_S = 1.0


class GracePeriod:
    """Only a process with a heartbeat thread, which calls ``tick``, notices a suspension."""

    _ticked_at = math.inf
    _ends_at = 0.0

    def extend(self, seconds: float) -> None:
        self._ends_at = max(self._ends_at, time.monotonic() + seconds)

    def tick(self, deadline_s: float) -> None:
        gap_s = time.monotonic() - self._ticked_at
        if gap_s > SUSPENDED_S:
            self.extend(min(gap_s, deadline_s))
        self._ticked_at = time.monotonic()

    @property
    def is_over(self) -> bool:
        # After a suspension, the caller may wake up before the heartbeat thread does.
        return self._ticked_at + SUSPENDED_S > time.monotonic() > self._ends_at


GRACE = GracePeriod()
