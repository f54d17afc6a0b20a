"""Estimates how much a validation metric differs by chance."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import fmean, median

from weft.report.measurement import Goal
from weft.tools.comparison.results import Row

MIN_METRIC_NOISE = 0.001  # as a fraction of the best value
RECENT = 10  # the evaluations whose fluctuation counts
MEAN_DIP = 0.28  # of independent normal values, in standard deviations
#: The sizes that are tried for a script's validation set, if it has reported enough distinct values.
SIZES = range(20, 2001)
MIN_DISTINCT = 5
ROUNDING = 6e-5  # scripts often print four decimals


def metric_noise(rows: Sequence[Row], goal: Goal) -> float:
    """Return about one standard deviation of the goal's metric."""
    curves = [curve for row in rows for curve in row.curves(goal.metric)]
    if not curves:
        return 0.0
    values = {value for curve in curves for value in curve}
    best = max(values, key=lambda value: goal.sign * value)
    sizes: Sequence[int] = [row.validation_examples for row in rows if row.validation_examples]
    if not sizes and "acc" in goal.metric.lower() and len(values) >= MIN_DISTINCT:
        is_rounded = all(0 <= value <= 1 and value == round(value, 2) for value in values)
        sizes = () if is_rounded else SIZES
    least = sampling_error(values, best, sizes) or MIN_METRIC_NOISE * abs(best)
    return max(least, median(fluctuation(curve, goal.sign) for curve in curves))


def sampling_error(values: set[float], best: float, sizes: Sequence[int]) -> float:
    """Return the binomial standard error of ``best`` if all values are shares of one of the ``sizes``, or else 0."""
    scale = 100 if max(values) > 1 else 1
    shares = [value / scale for value in values]
    for size in sizes:
        tolerance = min(0.05, ROUNDING * size, max(shares) * size)  # a tiny loss is not a count of zero
        if all(0 <= share <= 1 and abs(math.remainder(share * size, 1)) < tolerance for share in shares):
            return max(scale / size, math.sqrt(best * (scale - best) / size))
    return 0.0


def fluctuation(curve: Sequence[float], sign: int) -> float:
    """Estimate the noise from the dips of a curve. Steady progress and steady overfitting have none."""
    scores = [sign * value for value, _ in groupby(curve[-RECENT:])]
    dips = [max(0, min(before, after) - now) for before, now, after in zip(scores, scores[1:], scores[2:])]
    if not dips:
        return 0.0
    typical_change = median(abs(after - before) for before, after in pairwise(scores))
    return min(fmean(dips) / MEAN_DIP, typical_change)  # the latter limits the effect of one spike
