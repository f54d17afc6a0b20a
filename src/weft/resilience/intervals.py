"""How often to take snapshots and to write checkpoints, given what they cost."""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable

#: The share of the training time that snapshots may take (CheckFreq, Mohan et al. 2021).
OVERHEAD = 0.015
MIN_SNAPSHOT_S = 0.25
MIN_DISK_S = 5.0
DISK_WAITS = 10  # a final or best checkpoint waits this many times --deadline for a full disk
RETRY_S = 0.5
#: The latest time for the first save, whatever its estimated cost. Workers agree on a save a little before they take
#: it, so this leaves a margin to the documented two minutes.
FIRST_SAVE_S = 60.0
ASSUMED_MTBF_S = 3600.0  # the mean time between failures, before any has been observed
#: The (fixed seconds, bytes per second) that are assumed until the first save has been measured.
MEMORY_SPEED = (0.003, 2e9)
DISK_SPEED = (0.01, 3e8)
#: The assumed bytes per second at which a save verifies that frozen tensors are unchanged.
CPU_HASH_SPEED = 5e9
GPU_HASH_SPEED = 5e10


def estimated_cost_s(nbytes: int, in_memory: bool) -> float:
    fixed_s, bytes_per_s = MEMORY_SPEED if in_memory else DISK_SPEED
    return fixed_s + nbytes / bytes_per_s


def blocking_interval_s(cost_s: float, in_memory: bool, mtbf_s: float = 0.0) -> float:
    """Return the time between saves for which the workers wait. Frequent failures justify more overhead.

    ``mtbf_s`` is the observed mean time between failures, or 0 if there has been none.
    """
    optimal_s = math.sqrt(2 * cost_s * mtbf_s) if mtbf_s else math.inf
    return max(MIN_SNAPSHOT_S if in_memory else MIN_DISK_S, min(cost_s / OVERHEAD, optimal_s))


def background_interval_s(cost_s: float, elapsed_s: float = 0.0, failures: int = 0) -> float:
    """Return the time between background writes, sqrt(2 x cost x MTBF) (Young 1974)."""
    return max(MIN_DISK_S, math.sqrt(2 * cost_s * (ASSUMED_MTBF_S + elapsed_s) / (1 + failures)))


def single_interval_s(nbytes: int, mtbf_s: float = 0.0) -> float:
    """Return the least time between snapshots that must each reach the disk, if one worker writes ``nbytes``."""
    cost_s = estimated_cost_s(nbytes, in_memory=False)
    return max(MIN_DISK_S, math.sqrt(2 * cost_s * (mtbf_s or ASSUMED_MTBF_S)))


class SaveTimer:
    """Decides when the workers save next, from the median cost of the latest saves.

    The estimate counts as one of them. A slow first save, which also copies the frozen tensors, is thus outvoted.

    Args:
        nbytes: The most that one worker writes in every save, from which the cost is estimated.
        is_single: Whether every snapshot is also written to disk. See ``Saving``.
        hash_s: The estimated time that every save needs to hash the frozen tensors.
    """

    def __init__(
        self,
        nbytes: int,
        in_memory: bool,
        mtbf_s: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
        is_single: bool = False,
        hash_s: float = 0.0,
    ) -> None:
        self.in_memory = in_memory
        self.mtbf_s = mtbf_s
        self.clock = clock
        self._costs = deque([estimated_cost_s(nbytes, in_memory) + hash_s], maxlen=5)
        self._least_s = single_interval_s(nbytes, mtbf_s) if is_single else 0.0
        self._due_at = math.inf
        self._first_by = clock() + FIRST_SAVE_S  # the first call of ``is_due`` may follow a long step or round

    def is_due(self) -> bool:
        now = self.clock()
        if self._due_at == math.inf:  # start with the first step, because nothing can be lost before it
            self._due_at = min(now + self.interval_s, self._first_by)
        return now >= self._due_at

    @property
    def interval_s(self) -> float:
        interval_s = blocking_interval_s(statistics.median_low(self._costs), self.in_memory, self.mtbf_s)
        is_measured = len(self._costs) > 1
        return max(interval_s, self._least_s) if is_measured else min(interval_s, FIRST_SAVE_S)

    def record(self, cost_s: float | None) -> None:
        """Start the next interval. ``cost_s`` is None if the save was skipped."""
        if cost_s is not None:
            self._costs.append(cost_s)
        self._due_at = self.clock() + self.interval_s
