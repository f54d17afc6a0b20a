"""Runs the trials of a comparison in rounds, with one run per pattern in each round.

The order of the patterns rotates between rounds, so that changes in the machine's speed do not favor one pattern.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from weft.comparison.advice import advise
from weft.comparison.entries import Entry
from weft.comparison.folder import is_done, save
from weft.comparison.forecast import predict
from weft.comparison.goal import derive_goal, goal_from_target, goal_warnings
from weft.comparison.length import corrected_steps, misses_budget, steps_of, steps_within
from weft.comparison.local import ThisMachine
from weft.comparison.results import Comparison, Row
from weft.comparison.time_limit import TimeLimit, is_far_behind, was_stopped
from weft.config import RunFolder
from weft.driver import Interrupts
from weft.driver.planning.prepare import Prepared
from weft.errors import ConfigError, DataError, Interrupted, TaskError, WeftError, cause_of, normalize_cause
from weft.patterns import registry
from weft.patterns.base import describe_failure
from weft.patterns.training.compression_plan import TOO_SMALL
from weft.plan import Plan
from weft.report.formatting import format_seconds
from weft.report.measurement import Goal, Trial, trial_of
from weft.report.progress import Progress

#: Evaluations per run. The time to the goal is interpolated between them. There are fewer if they would cost more than
#: ``MAX_EVAL_FRACTION`` of the training time.
EVALUATIONS, MIN_EVALUATIONS, MAX_EVAL_FRACTION = 20, 3, 0.5
FORWARD = 1 / 3  # the cost of a forward pass, relative to a training step on the same examples
MAX_AUTO_ROUNDS, ROUNDS_S = 3, 60.0  # by default, rounds are added while the total time stays within ``ROUNDS_S``


class Watcher:
    """The base class for a comparison's progress callbacks. Its methods do nothing, so override the ones you need."""

    def on_begin(self, entry: str, number: int, of: int) -> None:
        pass

    def on_progress(self, part: float) -> None:
        pass

    def on_trial(self, entry: str, trial: Trial) -> None:
        pass

    def on_failure(self, entry: str, why: str) -> None:
        pass

    def on_warning(self, text: str) -> None:
        """Called with each warning that arises before training starts."""

    def on_check(self, entry: str) -> None:
        """Called before the entry's prediction is checked with a short run over a slower link."""


@dataclass(frozen=True)
class Request:
    """The validated arguments of a comparison.

    Attributes:
        settings: The run arguments that all entries share. ``seconds`` or ``examples`` may replace ``steps``.
        target: The metric, direction and value of the goal.
        rounds: The number of runs per entry, or 0 to choose it automatically.
    """

    task: str
    task_options: dict[str, Any]
    workers: int
    entries: list[Entry]
    settings: dict[str, Any]
    target: tuple[str, str, float] | None
    rounds: int
    network: str = ""
    code: str = ""
    max_slowdown: float | None = None


class Trials:
    """The runner of a comparison. It plans and trains each entry, and collects the results and failures."""

    def __init__(
        self, asked: Request, place: ThisMachine, folder: Path, watcher: Watcher, interrupts: Interrupts
    ) -> None:
        self.asked, self.place, self.folder, self.watcher, self.interrupts = asked, place, folder, watcher, interrupts
        self.entries = list(asked.entries)
        self.common = {name: value for name, value in asked.settings.items() if name not in ("seconds", "examples")}
        self.steps: dict[str, int] = {}  # steps per run for each entry, if the budget is in seconds
        self.prepared: dict[str, Prepared] = {}  # by entry
        self.failures: dict[str, str] = {}
        self.first_error: WeftError | None = None
        self.trials: dict[str, list[Trial]] = {entry.text: [] for entry in asked.entries}
        self.warnings: list[str] = []

    def make_plans(self) -> None:
        """Plan every entry before training starts. Record why an entry cannot run, and raise if no entry can."""
        errors = dict[str, WeftError]()
        for entry in list(self.entries):
            if entry.refusal:
                self.failures[entry.text] = entry.refusal
                continue
            try:
                self.prepared[entry.text] = self.plan(entry)
            except (ConfigError, TaskError, DataError) as error:
                errors[entry.text] = error
                self.failures[entry.text] = error.message
        if errors and not self.prepared:  # the task or a shared setting is at fault, so report it once
            raise next(iter(errors.values()))
        if not self.prepared:
            raise ConfigError(" ".join(f"{text} cannot run: {why}." for text, why in self.failures.items()))
        for text, why in self.failures.items():
            self.watcher.on_failure(text, why)
        for text, prepared in self.prepared.items():
            self.warnings += [f"{text}: {TOO_SMALL}." for note in prepared.plan.notes if TOO_SMALL in note][:1]
        if self.asked.target is not None:
            goal_from_target(self.asked.target, self.metrics)

    def plan(self, entry: Entry) -> Prepared:
        found = self.place.plan(entry.pattern, entry.options, self.common)
        if "examples" in self.asked.settings and "steps" not in self.common:  # planning has fixed the batch size
            self.common["steps"] = steps_of(self.asked.settings["examples"], found.config.batch)
            found = self.place.plan(entry.pattern, entry.options, self.common)
        if (fitting := found.plan.fitting) and not entry.options:
            fitted = entry._replace(options={name: str(value) for name, value in fitting.items()})
            self.entries[self.entries.index(entry)] = fitted
            found = self.place.plan(fitted.pattern, fitted.options, self.common)
        return found

    @property
    def metrics(self) -> dict[str, str]:
        """The task's metrics, each with the direction in which it improves."""
        return next(iter(self.prepared.values())).plan.metric_goals

    def run(self) -> None:
        """Run all rounds. If every entry fails, raise the first error."""
        begun, number = time.monotonic(), 0
        while self.needs_another_round(number, max(time.monotonic() - begun, self.trained_s)):
            todo = [entry for entry in self.entries if not self.is_eliminated(entry)]
            at = number % max(1, len(todo))
            for k, entry in enumerate([*todo[at:], *todo[:at]], 1):
                self.watcher.on_begin(entry.text, k, len(todo))
                self.run_once(entry, number)
            number += 1
        if self.first_error is not None and not any(self.trials.values()):
            raise self.first_error

    def is_eliminated(self, entry: Entry) -> bool:
        """Return True if the entry should be left out of further rounds, because it failed or was far behind."""
        trials = self.trials[entry.text]
        is_behind = bool(trials) and all(t.stopped or self._is_far_behind(t, self._rows()) for t in trials)
        return entry.text in self.failures or is_behind

    def _is_far_behind(self, trial: Trial, rows: Sequence[Row]) -> bool:
        factor = self.asked.max_slowdown
        return factor is not None and is_far_behind(trial, rows, self._goal(rows), factor)

    def _should_stop(self, trial: Trial) -> bool:
        """Return True if a running trial is so far behind that it should be stopped.

        The trial's own evaluations are included when the default goal is derived, as they will be in the final result.
        """
        running = Row(entry="", pattern="", trials=[msgspec.structs.replace(trial, stopped=True)])
        return self._is_far_behind(trial, [*self._rows(), running])

    @property
    def trained_s(self) -> float:
        """The total training time so far, including runs from before a resume."""
        return sum(trial.seconds for trials in self.trials.values() for trial in trials)

    def needs_another_round(self, done: int, seconds: float) -> bool:
        if len(self.failures) == len(self.entries):
            return False
        if self.asked.rounds:
            return done < self.asked.rounds
        return done == 0 or (done < MAX_AUTO_ROUNDS and seconds * (done + 1) / done <= ROUNDS_S)

    def run_once(self, entry: Entry, number: int) -> None:
        path = self.folder / f"{re.sub(r'[^A-Za-z0-9.=_-]+', '-', entry.text)}-{number + 1}"
        try:
            if "seconds" in self.asked.settings and entry.text not in self.steps:
                self.find_length(entry, path)
            trial = self.train(entry, path)
        except Interrupted:
            raise
        except WeftError as error:
            again = self.first_error is not None and normalize_cause(cause_of(error)) == normalize_cause(
                cause_of(self.first_error)
            )
            self.watcher.on_failure(entry.text, "it failed in the same way" if again else error.message)
            self.failures[entry.text] = error.message
            self.first_error = self.first_error or error
            return
        self.trials[entry.text].append(trial)
        save(self.result(), self.folder)
        self.watcher.on_trial(entry.text, trial)

    def find_length(self, entry: Entry, first: Path) -> None:
        """Choose the number of steps that makes a run of ``entry`` last as long as the time budget.

        ``first`` is the folder of the entry's first run. If that run has already finished, its step count is reused.
        Otherwise, the count is estimated from short runs and tested with a full run in ``first``. If that run is much
        too long or too short, it is deleted and the count is corrected.
        """
        if is_done(first) and (steps := RunFolder.open(first).config().steps):
            self.set_length(entry, steps)
            return
        seconds, batch = self.asked.settings["seconds"], self.prepared[entry.text].config.batch
        steps = steps_within(seconds, batch, lambda steps: self.time_short_run(entry, steps))
        self.set_length(entry, steps)
        if (better := corrected_steps(steps, self.train(entry, first).seconds, seconds)) != steps:
            shutil.rmtree(first)
            self.set_length(entry, better)

    def set_length(self, entry: Entry, steps: int) -> None:
        self.steps[entry.text] = steps
        self.prepared[entry.text] = self.place.plan(entry.pattern, entry.options, self.settings_of(entry))

    def time_short_run(self, entry: Entry, steps: int, place: ThisMachine | None = None) -> Trial:
        """Time a short run and delete its run folder."""
        path = self.folder / "trying"
        settings = {**self.common, "epochs": None, "steps": steps, "save_every": 0}
        try:
            (place or self.place).run(entry.pattern, entry.options, settings, path, Progress(), self.interrupts)
            return trial_of(RunFolder.open(path))
        finally:
            shutil.rmtree(path, ignore_errors=True)

    def entry(self, text: str) -> Entry:
        return next(entry for entry in self.entries if entry.text == text)

    def settings_of(self, entry: Entry) -> dict[str, Any]:
        return self.common | ({"steps": self.steps[entry.text]} if entry.text in self.steps else {})

    def train(self, entry: Entry, path: Path) -> Trial:
        """Train ``entry`` in the run folder ``path``, and return the measurements.

        A run in ``path`` is reused if it has finished or was stopped for being far behind.
        """
        # Only an entry's first trial can be stopped, so a row never mixes complete and partial trials.
        should_stop = self._should_stop if self.asked.max_slowdown and not self.trials[entry.text] else None
        if not (should_stop and was_stopped(path, should_stop)) and not is_done(path):
            every = eval_every(self.prepared[entry.text].plan)
            settings = {**self.settings_of(entry), "save_every": 0, "eval_every": every}
            with TimeLimit(should_stop, self.interrupts, self.watcher.on_progress, self.warnings) as watch:
                self.place.run(entry.pattern, entry.options, settings, path, watch, self.interrupts)
        return trial_of(RunFolder.open(path))

    def _rows(self) -> list[Row]:
        return [
            Row(
                entry=entry.text,
                pattern=entry.pattern,
                options=entry.options,
                if_one_dies=describe_failure(registry.build(entry.pattern, entry.options), self.asked.workers)
                if entry.text in self.prepared
                else "",
                trials=self.trials[entry.text],
                failure=self.failures.get(entry.text, ""),
            )
            for entry in self.entries
        ]

    def result(self) -> Comparison:
        """Return the comparison of the trials finished so far."""
        rows = self._rows()
        goal = self._goal(rows)
        return Comparison(
            task=self.asked.task,
            task_options=self.asked.task_options,
            workers=self.asked.workers,
            settings=self.asked.settings,
            budget=self._budget(),
            network=self.place.network,
            goal=goal,
            rows=rows,
            advice=advise(rows, goal),
            folder=str(self.folder),
            predictions=predict(rows, self.prepared, goal) if goal is not None else [],
            warnings=[*self.warnings, *self._missed(rows), *self._stopped(rows), *goal_warnings(rows, goal)],
            asked_network=self.asked.network,
            hosts=self.place.hosts,
            code=self.asked.code,
            max_slowdown=self.asked.max_slowdown,
        )

    def _missed(self, rows: Sequence[Row]) -> list[str]:
        """Return a warning if any entry trained much longer or shorter than the budget in seconds."""
        if (seconds := self.asked.settings.get("seconds")) is None:
            return []
        took = {row.entry: row.spread("seconds").middle for row in rows if row.trials}
        off = [f"{entry} trained for {format_seconds(s)}" for entry, s in took.items() if misses_budget(s, seconds)]
        if not off:
            return []
        return [
            f"The budget was {format_seconds(seconds)}, but {', '.join(off)}. "
            "Either the machine's speed changed, or the steps are too long for this budget."
        ]

    def _stopped(self, rows: Sequence[Row]) -> list[str]:
        if not (entries := [row.entry for row in rows if row.stopped]):
            return []
        return [
            f"Stopped early, after {self.asked.max_slowdown:g}x the training time of the fastest pattern: "
            f"{', '.join(entries)}. Their figures cover only part of the budget."
        ]

    def _budget(self) -> str:
        found = next(iter(self.prepared.values()), None)
        if "seconds" in self.asked.settings:
            return f"about {format_seconds(self.asked.settings['seconds'])} of training"
        return describe_budget(found.plan) if found else ""

    def _goal(self, rows: Sequence[Row]) -> Goal | None:
        if not self.prepared:
            return None
        return (
            derive_goal(rows, self.metrics)
            if self.asked.target is None
            else goal_from_target(self.asked.target, self.metrics)
        )


def eval_every(plan: Plan) -> int:
    """Return the number of steps between evaluations.

    Unless the config already sets the interval, it is a multiple of the pattern's synchronization period. The replicas
    are in sync at those steps, so evaluating needs no extra communication.
    """
    if every := plan.config.get("eval_every"):  # a schedule that monitors a metric depends on this interval
        return int(every)
    paid = MAX_EVAL_FRACTION * plan.steps * plan.batch / (FORWARD * max(1, plan.test_examples))
    number = min(EVALUATIONS, max(MIN_EVALUATIONS, paid))
    return max(1, round(plan.steps / number / plan.period)) * plan.period


def describe_budget(plan: Plan) -> str:
    if plan.epochs is None or plan.epochs < 1:
        return f"{plan.steps * plan.batch:,} examples"
    return f"{plan.epochs:.3g} epochs"
