"""Detection of long gaps in a series, such as logger outages. Regular breaks such as nights are not gaps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from statistics import median

FEW = 10  # minimum number of rows needed to estimate the typical interval
SAMPLED = 1000  # number of intervals sampled across the series
MOST = 0.95  # quantile that defines the typical interval
LONG = 5  # a gap is longer than this many typical intervals


def find_gaps(clock: Callable[[int], float | None], num: int) -> list[int]:
    """Return the indices of the rows that follow an unusually long gap in time.

    Args:
        clock: Function that returns the time of a row, or None if the row has no time. Times may rise or fall.
        num: Number of rows.
    """
    start, first = next(((row, known) for row in range(num) if (known := clock(row)) is not None), (num, 0.0))
    if num - start < FEW:
        return []

    def time(row: int) -> float:
        """Return the time of ``row``, or of the closest earlier row that has one."""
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
    """Return the ``MOST`` quantile of the sorted ``lengths``."""
    return lengths[int(MOST * (len(lengths) - 1))]


def _longer_than(least: float, shortest: float, time: Callable[[int], float], num: int) -> dict[int, float]:
    """Find long intervals between consecutive rows by bisection, which avoids parsing the time of every row.

    Args:
        least: Report the intervals that are longer than this.
        shortest: Assumed minimum interval, which is used to skip ranges that cannot contain a long one.
        time: Function that returns the time of a row.
        num: Number of rows.

    Returns:
        A dict that maps the row after each long interval to the interval's length.
    """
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
    """Return True if most of the ``times`` are about evenly spaced, as nightly breaks are."""
    apart = [abs(b - a) for a, b in pairwise(times)]
    if len(apart) < 4:
        return False
    usual = median(apart)
    return sum(abs(one - usual) <= 0.3 * usual for one in apart) > 0.6 * len(apart)
