"""Where the rows of a series leave out much time, as when a logger stood still. Nights and weekends without rows are no gaps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import median

FEW = 10  # rows that show no usual step
SAMPLED = 1000  # steps from all over
MOST = 0.95  # of them are usual
LONG = 5  # times what is usual


def find_gaps(clock: Callable[[int], float | None], num: int) -> list[int]:
    """The rows before which there is one. ``clock`` tells the time of each of ``num`` rows, which rises or falls; None: it is not there."""
    start, first = next(((row, known) for row in range(num) if (known := clock(row)) is not None), (num, 0.0))
    if num - start < FEW:
        return []

    def time(row: int) -> float:
        """Or of the last row before that has one."""
        while row > start:
            if (known := clock(row)) is not None:
                return known
            row -= 1
        return first

    steps = sorted(abs(time(row + 1) - time(row)) for row in range(0, num - 1, 1 + num // SAMPLED))
    if not steps[-1]:
        return []
    usual = max(_most(steps), next(filter(None, steps)))
    breaks = _longer_than(LONG * (median(steps) or usual), steps[len(steps) // 100], time, num)
    if _come_regularly([time(row) for row in breaks]):
        usual = max(usual, _most(sorted(breaks.values())))
    return [row for row, length in breaks.items() if length > LONG * usual]


def _most(lengths: Sequence[float]) -> float:
    """What most of them are below, given in their order."""
    return lengths[int(MOST * (len(lengths) - 1))]


def _longer_than(least: float, shortest: float, time: Callable[[int], float], num: int) -> dict[int, float]:
    """The steps, by the row to which they lead. Where too little time passes for one beside others, which take ``shortest`` each, no row between is looked at."""
    found = {}
    spans = [(0, time(0), num - 1, time(num - 1))]
    while spans:
        first, begin, last, end = spans.pop()
        if abs(end - begin) <= least + (last - first - 1) * shortest:
            continue
        if last - first == 1:
            found[last] = abs(end - begin)
            continue
        middle = (first + last) // 2
        between = time(middle)
        spans += [(middle, between, last, end), (first, begin, middle, between)]
    return found


def _come_regularly(times: Sequence[float]) -> bool:
    """As nights do, most of them a day after the last."""
    apart = [abs(b - a) for a, b in pairwise(times)]
    if len(apart) < 4:
        return False
    usual = median(apart)
    return sum(abs(one - usual) <= 0.3 * usual for one in apart) > 0.6 * len(apart)
