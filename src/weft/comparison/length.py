"""Conversion of a budget in seconds or examples to steps, which learning rate schedules need in advance."""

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
    """Rescale ``steps``, which ran for ``took`` seconds, to last ``seconds``. Keep it if it is within the tolerance."""
    return max(1, round(steps * seconds / took)) if misses_budget(took, seconds) else steps


def steps_within(seconds: float, batch: int, run: Callable[[int], Trial]) -> int:
    """Estimate how many steps fit in ``seconds`` from short calibration runs. ``run(n)`` trains for n steps."""
    steps = FIRST_STEPS
    while (trial := run(steps)).seconds < min(LONG_ENOUGH_S, CALIBRATION_FRACTION * seconds):
        steps *= GROWTH_FACTOR
    return max(1, round(trial.examples_per_s * seconds / batch))
