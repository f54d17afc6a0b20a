"""Converts a budget in seconds or examples to a number of steps, which learning rate schedules need in advance."""

from __future__ import annotations

import math
from collections.abc import Callable

from weft.report.measurement import Trial

FIRST_STEPS, GROWTH_FACTOR = 10, 4  # steps of the first calibration run, and the growth factor of the next ones
LONG_ENOUGH_S, CALIBRATION_FRACTION = (
    1.0,
    0.1,
)  # calibration ends after a run this long, or of this fraction of the budget
TOLERANCE = 0.15  # allowed relative deviation from a budget in seconds


def steps_of(examples: float, batch: int) -> int:
    return max(1, math.ceil(examples / batch))


def misses_budget(took: float, seconds: float) -> bool:
    return abs(took - seconds) > TOLERANCE * seconds


def corrected_steps(steps: int, took: float, seconds: float) -> int:
    """Return the number of steps that fills a time budget, based on the duration of an earlier run.

    Args:
        steps: The length of the earlier run. It is returned unchanged if that run was within 15% of the budget.
        took: The duration of the earlier run, in seconds.
        seconds: The time budget.
    """
    return max(1, round(steps * seconds / took)) if misses_budget(took, seconds) else steps


def steps_within(seconds: float, batch: int, run: Callable[[int], Trial]) -> int:
    """Estimate how many steps fit in ``seconds`` from short calibration runs. ``run(n)`` trains for n steps."""
    steps = FIRST_STEPS
    while (trial := run(steps)).seconds < min(LONG_ENOUGH_S, CALIBRATION_FRACTION * seconds):
        steps *= GROWTH_FACTOR
    return max(1, round(trial.examples_per_s * seconds / batch))
