"""Turns the workers' reports into the samples from which ``--pattern auto`` decides whether to switch."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from weft.driver.planning.auto.switch_policy import Sample
from weft.events import Event, steps_of
from weft.report.run_state import SHARES

MIN_SAMPLE_S = 0.5  # shorter steps are averaged, because the scheduler's noise would dominate them
KEPT_SAMPLES = 4096


@dataclass
class WorkerSums:
    steps: float = 0.0
    seconds: float = 0.0
    compute_s: float = 0.0
    data_s: float = 0.0
    examples: float = 0.0
    elements: float = 0.0  # of the tensors in those examples


class PaceMeter:
    """Measures the steps of one attempt.

    Args:
        planned: The speed that the plan assumes for each worker.
        busy_seconds: Returns each worker's computing time at a speed of 1, given the sizes of the local batches.
    """

    def __init__(self, planned: Sequence[float], busy_seconds: Callable[[Sequence[float]], Sequence[float]]) -> None:
        self.planned = planned
        self.busy_seconds = busy_seconds
        self.samples: deque[Sample] = deque(maxlen=KEPT_SAMPLES)
        self._warm: set[int] = set()
        self._sums: dict[int, WorkerSums] = {}

    def add(self, ticks: Event, examples: float, elements: float) -> bool:
        """Add a worker's "ticks" event. Return True if that completes a sample."""
        if ticks.member not in self._warm:  # its first step
            self._warm.add(ticks.member)
            return False
        sums = self._sums.setdefault(ticks.member, WorkerSums())
        sums.steps += steps_of(ticks)
        sums.seconds += sum(ticks.values[key] for key in SHARES.values())
        sums.compute_s += ticks.values["compute_s"]
        sums.data_s += ticks.values["data_s"]
        sums.examples += examples
        sums.elements += elements
        if len(self._sums) < len(self.planned) or sums.seconds < MIN_SAMPLE_S:
            return False

        workers = [self._sums[rank] for rank in range(len(self.planned))]
        self._sums = {}
        if not all(each.compute_s > 0 for each in workers):  # such as for a skipped step
            return False
        self.samples.append(self._sample_of(workers))
        return True

    def clear(self) -> None:
        self.samples.clear()
        self._sums = {}

    def _sample_of(self, workers: Sequence[WorkerSums]) -> Sample:
        compute = [each.compute_s / each.steps for each in workers]
        busy = self.busy_seconds([each.examples / each.steps for each in workers])
        speeds = [busy_s / compute_s for busy_s, compute_s in zip(busy, compute, strict=True)]
        lengths = [each.elements / each.examples if each.examples else 0.0 for each in workers]
        speeds = without_lengths(speeds, lengths, self.planned)
        compute_s = max(busy_s / speed for busy_s, speed in zip(busy, speeds, strict=True))

        # A worker that has saved or validated makes the others wait in their next step, but does not wait itself.
        whole_s = min(each.seconds / each.steps for each in workers)
        loading_s = max(each.data_s / each.steps for each in workers)
        waiting_s = max(0.0, whole_s - loading_s - max(compute))
        return Sample(compute_s + waiting_s, compute_s, speeds, steps=min(each.steps for each in workers))


def without_lengths(speeds: Sequence[float], lengths: Sequence[float], planned: Sequence[float]) -> list[float]:
    """Return the speeds without the differences that longer examples can explain.

    The time of an example may grow with its length in any way up to quadratically. Within those limits, each worker
    gets the speed that is closest to the plan.
    """
    if not all(lengths):
        return list(speeds)
    mean = statistics.fmean(lengths)
    limits = [
        sorted([speed / expected, speed / expected * (length / mean) ** 2])
        for speed, length, expected in zip(speeds, lengths, planned, strict=True)
    ]
    common = statistics.median(limit for pair in limits for limit in pair)  # within all limits, if any factor is
    return [expected * min(max(common, low), high) for expected, (low, high) in zip(planned, limits, strict=True)]
