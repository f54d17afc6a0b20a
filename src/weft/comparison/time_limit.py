"""Early stopping of trials that are far behind (``--max-slowdown``)."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence

from weft.comparison.local import Progress
from weft.comparison.measure import training_seconds
from weft.comparison.results import Goal, Row
from weft.driver import Interrupts
from weft.errors import Interrupted
from weft.events import Event


def time_limit_s(rows: Sequence[Row], goal: Goal | None, max_slowdown: float | None) -> float:
    """Return how long the next trial may train: a multiple of the shortest complete trial that reached the goal."""
    if goal is None or max_slowdown is None:
        return math.inf
    complete = (trial for row in rows for trial in row.trials if not trial.stopped)
    return max_slowdown * min((t.seconds for t in complete if math.isfinite(t.seconds_to(goal))), default=math.inf)


class TimeLimit(Progress):
    """Stops a run as Ctrl-C would, once it has trained for ``limit_s`` and has been evaluated at least once."""

    def __init__(
        self, limit_s: float, interrupts: Interrupts, say: Callable[[float], None], warnings: list[str]
    ) -> None:
        super().__init__(say, warnings)
        self.limit_s, self.interrupts = limit_s, interrupts
        self.is_exceeded = self._is_evaluated = False
        self._trained_s = defaultdict[int, float](float)  # by worker

    def on_event(self, event: Event) -> None:
        if self.is_exceeded:  # the run's notice that it is stopping is not a warning for the user
            return
        super().on_event(event)
        self._is_evaluated |= event.kind == "eval"
        if event.kind == "ticks" and event.role == "worker":
            self._trained_s[event.member] += training_seconds(event)
            if self._is_evaluated and self._trained_s[event.member] > self.limit_s:
                self.is_exceeded = True
                self.interrupts.count += 1

    def __enter__(self) -> TimeLimit:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> bool:
        """Suppress the interruption that this limit caused, unless the user has interrupted too."""
        self.interrupts.count -= self.is_exceeded
        return kind is Interrupted and self.is_exceeded and not self.interrupts.count
