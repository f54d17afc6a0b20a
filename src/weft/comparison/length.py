"""Converts a budget in seconds or examples to a number of steps, which learning rate schedules need in advance."""

from __future__ import annotations

import math
from collections.abc import Callable

from weft.report.measurement import Trial

FIRST_STEPS = 3
CALIBRATION, MAX_CALIBRATION = 0.05, 0.2  # the usual and the longest calibration run, as fractions of the budget
TOLERANCE = 0.15  # allowed relative deviation from a budget in seconds


def steps_of(examples: float, batch: int) -> int:
    return max(1, math.ceil(examples / batch))


def misses_budget(took: float, seconds: float) -> bool:
    return abs(took - seconds) > TOLERANCE * seconds


def steps_within(seconds: float, period: int, run: Callable[[int], Trial]) -> int:
    """Estimate how many steps fit in ``seconds`` from short calibration runs. ``run(n)`` trains for n steps.

    The runs include a synchronization, which happens every ``period`` steps, unless that would take too long.
    """
    steps = FIRST_STEPS
    while True:
        rate = steps / run(steps).seconds
        wanted = min(max(CALIBRATION * seconds * rate, period + 1), MAX_CALIBRATION * seconds * rate)
        if wanted < 2 * steps and (steps > period or wanted <= period):
            return max(1, round(rate * seconds))
        steps = math.ceil(wanted)
