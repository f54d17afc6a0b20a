"""Converts a budget in seconds or examples to a number of steps, which learning rate schedules need in advance."""

from __future__ import annotations

import math
from typing import Self

from weft.clusters.interrupts import Interrupts
from weft.errors import Interrupted
from weft.events import Event
from weft.report.exporters import SilentObserver
from weft.report.measurement import training_seconds

#: The usual and the longest calibration run, as fractions of the budget.
CALIBRATION = 0.05
MAX_CALIBRATION = 0.2
TOLERANCE = 0.15  # allowed relative deviation from a budget in seconds


def steps_of(examples: float, batch: int) -> int:
    return max(1, math.ceil(examples / batch))


def misses_budget(took: float, seconds: float) -> bool:
    return abs(took - seconds) > TOLERANCE * seconds


class Calibration(SilentObserver):
    """An observer that measures a run's throughput, and kills the run once the measurement is complete.

    The measurement includes a synchronization, which happens every ``period`` steps, unless that would take too long.
    """

    def __init__(self, budget_s: float, period: int, interrupts: Interrupts) -> None:
        self.budget_s = budget_s
        self.period = period
        self.interrupts = interrupts
        self.has_killed = False
        self.examples_per_s = 0.0
        self._reporter: tuple[str, int] | None = None  # several processes may report the same examples
        self._began_s = self._examples = 0.0

    def on_event(self, event: Event) -> None:
        if event.kind != "ticks" or self.has_killed or not (examples := event.values["examples"]):
            return
        if self._reporter is None:  # the first report is warmup, and counts only if no other follows
            self._reporter = (event.role, event.member)
            self._began_s = event.time
            self.examples_per_s = examples / max(training_seconds(event), 1e-6)
        elif self._reporter == (event.role, event.member):
            self._examples += examples
            seconds = max(event.time - self._began_s, 1e-6)
            self.examples_per_s = self._examples / seconds
            if seconds >= (CALIBRATION if event.step > self.period else MAX_CALIBRATION) * self.budget_s:
                self.has_killed = True
                self.interrupts.count += 2

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> bool:
        if self.has_killed:
            self.interrupts.count -= 2
        return kind is Interrupted and self.has_killed and not self.interrupts.count
