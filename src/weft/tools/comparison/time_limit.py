"""Early stopping of trials that are far behind (``--max-slowdown``)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path

from weft.clusters.interrupts import Interrupts
from weft.errors import Interrupted
from weft.events import Event, read_events
from weft.report.measurement import Goal, MeasuredRun, TrialReader
from weft.report.progress import ProgressObserver
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.goal import is_meaningless
from weft.tools.comparison.results import Row


def is_far_behind(trial: MeasuredRun, rows: Sequence[Row], goal: Goal | None, max_slowdown: float) -> bool:
    """Return True if ``trial`` can no longer win and has exceeded its time limit.

    The limit is ``max_slowdown`` times the duration of the shortest complete trial that reached the goal. The trial is
    judged by the time of its latest evaluation, because its progress since then is unknown.
    """
    if goal is None or is_meaningless(rows, goal):
        return False
    reached = [t for row in rows for t in row.trials if not t.stopped and math.isfinite(t.seconds_to(goal))]
    return (
        bool(reached and trial.evaluations)
        and trial.evaluations[-1].seconds > max_slowdown * min(t.seconds for t in reached)
        and trial.seconds_to(goal) > min(t.seconds_to(goal) for t in reached)
    )


def was_stopped(
    path: Path,
    should_stop: Callable[[MeasuredRun], bool],
    convert: Callable[[Event], Event | None] = lambda event: event,
) -> bool:
    """Return True if the run in ``path`` is already so far behind that ``should_stop`` would stop it.

    A resumed comparison uses this to avoid repeating a run that was stopped early.
    """
    if not RunFolder.holds_run(path) or not (events := RunFolder.open(path).events).exists():
        return False
    reader = TrialReader(filter(None, map(convert, read_events(events))))
    return bool(reader.evals and reader.workers) and should_stop(reader.trial())


class TimeLimit(ProgressObserver):
    """An observer that stops a run as Ctrl-C would, at the first evaluation for which ``should_stop`` is True."""

    def __init__(
        self,
        should_stop: Callable[[MeasuredRun], bool] | None,
        interrupts: Interrupts,
        say: Callable[[float], None],
        warnings: list[str],
    ) -> None:
        super().__init__(say, warnings)
        self.should_stop = should_stop
        self.interrupts = interrupts
        self.is_exceeded = False
        self._reader = TrialReader()

    def on_event(self, event: Event) -> None:
        if self.is_exceeded:  # the run's notice that it is stopping is not a warning for the user
            return
        super().on_event(event)
        if self.should_stop is None:
            return
        self._reader.add(event)
        if event.kind == "eval" and self._reader.workers and self.should_stop(self._reader.trial()):
            self.is_exceeded = True
            self.interrupts.count += 1

    def __enter__(self) -> TimeLimit:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> bool:
        """Suppress the ``Interrupted`` error if this observer stopped the run and the user did not press Ctrl-C."""
        self.interrupts.count -= self.is_exceeded
        return kind is Interrupted and self.is_exceeded and not self.interrupts.count
