"""How often processes report to the launcher. The workers of a large run report less often, except for its leader."""

from __future__ import annotations

MANY_WORKERS = 16  # a run with more workers is large
MAX_TICK_S = 10.0
TICKS_PER_S = 80  # of all workers together, until their interval reaches MAX_TICK_S
BEATS = 10  # heartbeats per --deadline


def quiet_s(workers: int, leads: bool = False) -> float:
    """Return the least time between a process's routine "ticks" events that the run's size requires, or 0."""
    if leads or workers <= MANY_WORKERS:
        return 0.0
    return min(MAX_TICK_S, workers / TICKS_PER_S)
