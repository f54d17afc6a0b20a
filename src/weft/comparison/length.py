"""Converts a budget in seconds or examples to a number of steps, which learning rate schedules need in advance."""

from __future__ import annotations

import math
from typing import Self

from weft.driver import Interrupts
from weft.errors import Interrupted
from weft.events import Event
from weft.report.exporters import Silent
from weft.report.measurement import training_seconds

CALIBRATION, MAX_CALIBRATION = 0.05, 0.2  # the usual and the longest calibration run, as fractions of the budget
TOLERANCE = 0.15  # allowed relative deviation from a budget in seconds


def steps_of(examples: float, batch: int) -> int:
    return max(1, math.ceil(examples / batch))


def misses_budget(took: float, seconds: float) -> bool:
    return abs(took - seconds) > TOLERANCE * seconds


class Calibration(Silent):
    """An observer that measures a run's throughput, and kills the run as soon as it knows enough.

    The measurement includes a synchronization, which happens every ``period`` steps, unless that would take too long.
    """

    def __init__(self, budget_s: float, period: int, interrupts: Interrupts) -> None:
        self.budget_s, self.period, self.interrupts = budget_s, period, interrupts
        self.has_killed = False
        self._ticks: dict[tuple[str, int], list[tuple[float, float]]] = {}  # (examples, seconds) by process

    def on_event(self, event: Event) -> None:
        if event.kind != "ticks" or self.has_killed:
            return
        self._ticks.setdefault((event.role, event.member), []).append(
            (event.values["examples"], training_seconds(event))
        )
        examples, seconds = self._totals()
        wanted = CALIBRATION if event.step > self.period else MAX_CALIBRATION
        if examples and seconds >= wanted * self.budget_s and min(map(len, self._ticks.values())) > 1:
            self.has_killed = True
            self.interrupts.count += 2

    def _totals(self) -> tuple[float, float]:
        """Return the examples and seconds of the process that counts most examples, without its warmup step."""
        totals = [[sum(each) for each in zip(*(ticks[1:] or ticks))] for ticks in self._ticks.values()]
        examples, seconds = max(totals)
        return examples, seconds

    @property
    def examples_per_s(self) -> float:
        examples, seconds = self._totals()
        return examples / seconds

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> bool:
        self.interrupts.count -= 2 * self.has_killed
        return kind is Interrupted and self.has_killed and not self.interrupts.count
