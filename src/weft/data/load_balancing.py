"""Load balancing, which adapts each worker's local batch size to its measured speed.

A worker's compute time per step is modeled as t = a + b * n for n examples. The best split of the global batch
minimizes the time of the slowest worker. The logic is deterministic and all ranks see the same timings, so they switch
to the same local batch sizes at the same step.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from weft.utils.formatting import format_seconds

HALF = 8  # steps in each half of the measurement window
GAIN = 0.05  # minimum predicted reduction of the slowest worker's time, as a fraction
MAX_FIXED = 0.5  # upper bound on a / t; see `estimate_fixed_costs`
MIN_SIZE_CHANGE = 0.25  # minimum relative change in n that is used to estimate a


class Rebalancing(NamedTuple):
    shares: tuple[int, ...]  # local batch size of each rank, from the next step on
    reason: str


class TimingModel(NamedTuple):
    """A timing model in which rank r takes ``fixed[r] + per_example[r] * n`` seconds for n examples."""

    fixed: Sequence[float]
    per_example: Sequence[float]

    @classmethod
    def seen(cls, shares: Sequence[int], seconds: Sequence[float], fixed: Sequence[float]) -> TimingModel:
        """Fit the model to one measured step time per rank.

        Args:
            shares: Local batch size of each rank during the measurement.
            seconds: Measured step time of each rank.
            fixed: Estimated part of each step time that does not depend on the batch size.
        """
        a = [min(f, MAX_FIXED * t) for f, t in zip(fixed, seconds, strict=True)]
        return cls(a, [(t - f) / n for t, f, n in zip(seconds, a, shares, strict=True)])

    def slowest_s(self, shares: Sequence[int]) -> float:
        return max(a + b * n for a, b, n in zip(self.fixed, self.per_example, shares, strict=True))


def equal_batch_sizes(batch: int, world: int) -> tuple[int, ...]:
    return tuple(batch * (r + 1) // world - batch * r // world for r in range(world))


def best_batch_sizes(workers: TimingModel, batch: int, least: int = 1, most: Sequence[int] = ()) -> tuple[int, ...]:
    """Return the local batch sizes that minimize the slowest worker's time.

    The sizes sum to ``batch``, and each is at least ``least``. ``most`` holds an optional limit for each worker.
    Examples are assigned one by one to the worker that would finish soonest with one more example. This greedy choice
    is optimal because a worker's time grows with its batch size.
    """
    world = len(workers.fixed)
    if batch < least * world:
        raise ValueError(
            f"A global batch size of {batch} is too small for {world} ranks with a local batch size of at least "
            f"{least}."
        )
    shares = [least] * world

    def next_s(r: int) -> float:
        is_full = bool(most) and shares[r] >= most[r]
        return math.inf if is_full else workers.fixed[r] + workers.per_example[r] * (shares[r] + 1)

    queue = [(next_s(r), r) for r in range(world)]
    heapq.heapify(queue)
    for _ in range(batch - least * world):
        _, r = queue[0]
        shares[r] += 1
        heapq.heapreplace(queue, (next_s(r), r))
    return tuple(shares)


def decide(
    shares: Sequence[int],
    older: Sequence[float],
    newer: Sequence[float],
    fixed: Sequence[float],
    least: int = 1,
    most: Sequence[int] = (),
) -> Rebalancing | None:
    """Propose new local batch sizes, or return None if they would not speed up the slowest worker enough.

    The proposal is based on the mean of two measurement windows. To filter out noise, it must reduce the predicted step
    time by the fraction ``GAIN`` in each window separately.

    Args:
        shares: Current local batch size of each rank.
        older: Seconds per step of each rank in the first window.
        newer: Seconds per step of each rank in the second window.
        fixed: Estimated seconds per step of each rank that do not depend on the batch size.
        least: Minimum local batch size.
        most: Maximum local batch size of each rank, if there is one.
    """
    seconds = [(a + b) / 2 for a, b in zip(older, newer, strict=True)]
    both, *each = (TimingModel.seen(shares, s, fixed) for s in (seconds, older, newer))
    proposed = best_batch_sizes(both, sum(shares), least, most)
    if any(seen.slowest_s(proposed) > (1 - GAIN) * seen.slowest_s(shares) for seen in each):
        return None
    return Rebalancing(proposed, _reason(shares, proposed, seconds, both.slowest_s(shares), both.slowest_s(proposed)))


def _reason(old: Sequence[int], new: Sequence[int], seconds: Sequence[float], now_s: float, then_s: float) -> str:
    """Return a log message that explains a rebalancing, citing the worker whose batch size changes most."""
    rank = max(range(len(old)), key=lambda r: abs(math.log(new[r] / old[r])))
    pace = [1e3 * t / n for t, n in zip(seconds, old, strict=True)]
    others = sorted(p for r, p in enumerate(pace) if r != rank)
    theirs = f"{others[0]:.3g}" + (f" to {others[-1]:.3g}" if others[-1] > 1.1 * others[0] else "")
    return (
        f"worker {rank} now gets {new[rank]} of {sum(new)} examples instead of {old[rank]}, because it takes "
        f"{pace[rank]:.3g} ms per example and the others take {theirs} ms (the slowest worker's step should drop from "
        f"{format_seconds(now_s)} to {format_seconds(then_s)})"
    )


def estimate_fixed_costs(
    fixed: Sequence[float],
    before: tuple[Sequence[int], Sequence[float]],
    after: tuple[Sequence[int], Sequence[float]],
) -> list[float]:
    """Estimate the part of each rank's step time that does not depend on its batch size.

    A rank whose local batch size barely changed keeps its previous estimate. A wrong estimate changes how large each
    adjustment is, but the sizes still settle where all ranks take equally long. Estimates are capped at half the step
    time, which limits overshooting.

    Args:
        fixed: Previous estimate for each rank, in seconds.
        before: Local batch sizes and step times of all ranks before a rebalancing.
        after: The same values after the rebalancing.
    """
    learned = list(fixed)
    for r, (n0, t0, n1, t1) in enumerate(zip(*before, *after, strict=True)):
        if abs(n1 - n0) >= MIN_SIZE_CHANGE * max(n0, n1):
            slope = (t1 - t0) / (n1 - n0)
            learned[r] = min(max(t1 - slope * n1, 0.0), MAX_FIXED * t1)
    return learned


class Balancer:
    """A load balancer that adapts local batch sizes to measured step times.

    All ranks must call ``observe`` with the same values after each step.

    Args:
        least: The minimum local batch size.
        most: The maximum for each rank, if there is one. They must add up to at least ``batch``.
        first: The sizes to begin with. By default, they are equal.
    """

    def __init__(
        self, batch: int, world: int, least: int = 1, most: Sequence[int] = (), first: Sequence[int] = ()
    ) -> None:
        self.shares = tuple(first) or equal_batch_sizes(batch, world)
        self.least = min(least, batch // world)
        self.most = most
        self._fixed = [0.0] * world
        self._before: tuple[Sequence[int], Sequence[float]] | None = None  # sizes and times before the last change
        self._window: list[Sequence[float]] = []  # one row per step, with the seconds of each rank
        self._warm = False  # the first step with new shapes is slow, so it is ignored

    def observe(self, seconds: Sequence[float]) -> Rebalancing | None:
        """Record how many seconds each rank took for one step. Return a ``Rebalancing`` if the batch sizes change."""
        if not self._warm:
            self._warm = True
            return None
        self._window.append(list(seconds))
        if len(self._window) < 2 * HALF:
            return None
        older, newer = (
            [statistics.median(c) for c in zip(*half)] for half in (self._window[:HALF], self._window[HALF:])
        )
        self._window = self._window[HALF:]
        if self._before is not None:
            self._fixed = estimate_fixed_costs(self._fixed, self._before, (self.shares, older))
            self._before = None
        decision = decide(self.shares, older, newer, self._fixed, self.least, self.most)
        if decision is not None:
            self._window = []
            self._before = (self.shares, newer)
            self.shares = decision.shares
            self._warm = False
        return decision

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON-serializable state, which is the same on every rank."""
        return {
            "shares": list(self.shares),
            "fixed": self._fixed,
            "before": self._before,
            "window": self._window,
            "warm": self._warm,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state, unless it was saved with another world size or global batch size, or no longer fits."""
        if len(state["shares"]) != len(self.shares) or sum(state["shares"]) != sum(self.shares):
            return
        if any(size > most for size, most in zip(state["shares"], self.most)):
            return
        self.shares = tuple(state["shares"])
        self._fixed = list(state["fixed"])
        self._window = [list(row) for row in state["window"]]
        self._warm = state["warm"]
        self._before = tuple(state["before"]) if state["before"] is not None else None
