"""How long each run is, where the user gave a budget in seconds or in examples: in steps, so that schedules of the learning rate are planned for it."""

from __future__ import annotations

import math
from collections.abc import Callable

from weft.report.measurement import Trial

FIRST_STEPS, GROWS = 10, 4  # of runs that only find out how quick a pattern is
LONG_ENOUGH_S, PART = 1.0, 0.1  # such a run, or this part of the budget
TOLERANCE = 0.15  # of a budget in seconds


def steps_of(examples: float, batch: int) -> int:
    return max(1, math.ceil(examples / batch))


def misses(took: float, seconds: float) -> bool:
    return abs(took - seconds) > TOLERANCE * seconds


def corrected(steps: int, took: float, seconds: float) -> int:
    """The steps that take ``seconds``, after ``steps`` of them ``took`` so long: the same if that is near enough."""
    return max(1, round(steps * seconds / took)) if misses(took, seconds) else steps


def steps_within(seconds: float, batch: int, run: Callable[[int], Trial]) -> int:
    """``run``: trains for so many steps."""
    steps = FIRST_STEPS
    while (trial := run(steps)).seconds < min(LONG_ENOUGH_S, PART * seconds):
        steps *= GROWS
    return max(1, round(trial.examples_per_s * seconds / batch))
