"""Runs the trials of a comparison in rounds, with one run per pattern in each round.

The order of the patterns rotates between rounds, so that changes in the machine's speed do not favor one pattern.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, DataError, Interrupted, TaskError, WeftError, cause_of, normalize_cause
from weft.events import read_events
from weft.report.measurement import Goal, MeasuredRun
from weft.report.progress import ProgressObserver
from weft.storage.migrations import mixed_scores_warnings
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.advice import (
    advise,
    advise_by_throughput,
    against_baseline,
    overhead_fraction,
    with_shortfall,
)
from weft.tools.comparison.entries import BASELINE, Entry, folder_name, parse_entry
from weft.tools.comparison.folder import holds_finished_run, save
from weft.tools.comparison.goal import derive_goal, goal_from_target, goal_warnings
from weft.tools.comparison.labels import make_labels, worker_noun
from weft.tools.comparison.results import Comparison, Prediction, Row, device_warnings
from weft.tools.comparison.time_limit import is_far_behind
from weft.tools.comparison.tracking import log_run
from weft.utils.redaction import without_secrets

MAX_AUTO_ROUNDS = 3
ROUNDS_S = 60.0  # by default, rounds are added while the total time stays within ``ROUNDS_S``
#: The entry that is added if allreduce spends at least ``NETWORK_BOUND`` of its time on the network.
COMPRESSED = "allreduce:compress=topk:0.01"
NETWORK_BOUND = 0.3


class Watcher:
    """The base class for a comparison's progress callbacks. Its methods do nothing, so override the ones you need."""

    def on_labels(self, labels: dict[str, str]) -> None:
        """Called first, with the readable label of each listed entry."""

    def on_begin(self, entry: str, number: int, of: int) -> None:
        pass

    def on_progress(self, part: float) -> None:
        pass

    def on_eta(self, seconds: float) -> None:
        """Called with an estimate of the time until the whole comparison ends."""

    def on_trial(self, entry: str, trial: MeasuredRun) -> None:
        pass

    def on_failure(self, entry: str, why: str) -> None:
        pass

    def on_warning(self, text: str) -> None:
        """Called with each warning that arises before training starts."""

    def on_check(self, entry: str) -> None:
        """Called before the entry's prediction is checked with a short run over a slower link."""


@dataclass(frozen=True)
class ComparisonRequest:
    """The validated arguments of a comparison.

    Attributes:
        settings: The run arguments that all entries share. ``seconds`` or ``examples`` may replace ``steps``.
        target: The metric, direction and value of the goal.
        rounds: The number of runs per entry, or 0 to choose it automatically.
        may_add: Whether entries may be added, because the user has not listed any.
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
    may_add: bool = False
    trackers: Sequence[str] = ()


class Trials(ABC):
    """The runner of a comparison. It plans and trains each entry, and collects the results and failures."""

    is_script = False
    validation_examples = 0  # unknown for a script

    def __init__(
        self, asked: ComparisonRequest, network: str, hosts: str, folder: Path, watcher: Watcher, interrupts: Interrupts
    ) -> None:
        self.asked = asked
        self.folder = folder
        self.watcher = watcher
        self.interrupts = interrupts
        self.network = network
        self.hosts = hosts
        self.entries = list(asked.entries)
        self.failures: dict[str, str] = {}
        self.first_error: WeftError | None = None
        self.trials: dict[str, list[MeasuredRun]] = {entry.text: [] for entry in asked.entries}
        self.warnings: list[str] = []  # about the task, or the comparison as a whole
        self.run_warnings = defaultdict[str, list[str]](list)  # by entry
        self._durations: list[float] = []  # of the runs so far, including their startup
        self._round = self._runs_left = 0  # the latter in this round, after the current run
        self._began_s = self._run_began_s = time.monotonic()

    # -- what differs between tasks and scripts

    @abstractmethod
    def plan(self, entry: Entry) -> Entry:
        """Check that the entry can run, and return it with any options that suit this comparison."""

    @abstractmethod
    def train(self, entry: Entry, path: Path, should_stop: Callable[[MeasuredRun], bool] | None) -> MeasuredRun:
        """Train ``entry`` in the run folder ``path``, and return the measurements.

        A run in ``path`` is reused if it has finished, or if ``should_stop`` has stopped it.
        """

    @property
    @abstractmethod
    def metrics(self) -> dict[str, str]:
        """The metrics that are known so far, each with the direction in which it improves."""

    @abstractmethod
    def command(self, entry: Entry) -> str:
        """Return the command that trains with the entry's settings, or "" if there is none."""

    @abstractmethod
    def budget(self) -> str: ...

    @abstractmethod
    def is_exact(self, entry: Entry) -> bool:
        """Return True if the entry makes the same updates as one process with the whole batch."""

    def more_entries(self) -> list[Entry]:
        """Return the entries that the first round has shown to be worth a run."""
        plain = next((row for row in self._rows() if row.entry == "allreduce" and row.trials), None)
        is_bound = plain is not None and overhead_fraction(plain) >= NETWORK_BOUND
        return [parse_entry(COMPRESSED)] if is_bound and (self.asked.network or self.hosts) else []

    def is_useful(self, entry: Entry) -> bool:
        return True

    def fate(self, entry: Entry) -> str:
        """Describe what happens if one of the entry's processes fails."""
        return ""

    def predictions(self, rows: Sequence[Row], goal: Goal) -> list[Prediction]:
        return []

    def missed_budget(self, rows: Sequence[Row]) -> list[str]:
        return []

    # -- running

    def make_plans(self) -> None:
        """Plan every entry before training starts. Record why an entry cannot run, and raise if no pattern can."""
        noun = worker_noun(self.asked.workers, self.asked.network, self.hosts)
        self.watcher.on_labels(make_labels((entry.text for entry in self.entries), noun))
        errors = dict[str, WeftError]()
        for number, entry in enumerate(self.entries):
            if entry.refusal:
                self.failures[entry.text] = entry.refusal
            elif entry.text != BASELINE or not self._has_none_left:
                try:
                    self.entries[number] = self.plan(entry)
                except (ConfigError, TaskError, DataError) as error:
                    errors[entry.text] = error
                    self.failures[entry.text] = error.message
        if self._has_none_left:  # the task or a shared setting is at fault, so report it once
            refusals = " ".join(f"{text} cannot run: {why}." for text, why in self.failures.items())
            raise next(iter(errors.values()), ConfigError(refusals))
        for text, why in self.failures.items():
            self.watcher.on_failure(text, why)

    @property
    def _has_none_left(self) -> bool:
        return all(entry.text in self.failures for entry in self.entries if entry.text != BASELINE)

    def run(self) -> None:
        """Run all rounds. If every pattern fails, raise the first error."""
        self._began_s = time.monotonic()
        while self.needs_another_round(self._round, max(time.monotonic() - self._began_s, self.trained_s)):
            todo = [entry for entry in self.entries if not self.is_eliminated(entry)]
            at = self._round % max(1, len(todo))
            todo = [*todo[at:], *todo[:at]]
            for k, entry in enumerate(todo, 1):  # which may grow meanwhile
                if not self._has_none_left:
                    self._runs_left = len(todo) - k
                    self.watcher.on_begin(entry.text, k, len(todo))
                    self.run_once(entry, self._round)
                if self.asked.may_add and not self._round:
                    todo += self._add([each for each in self.more_entries() if each.text not in self.trials])
            self._round += 1
        if self.first_error is not None and not any(row.trials for row in self._rows()):
            raise self.first_error

    def _add(self, entries: Sequence[Entry]) -> list[Entry]:
        added = []
        for entry in entries:
            self.trials[entry.text] = []
            with contextlib.suppress(ConfigError, TaskError):  # the user has not asked for it
                added += [planned] if self.is_useful(planned := self.plan(entry)) else []
        self.entries += added
        return added

    def is_eliminated(self, entry: Entry) -> bool:
        """Return True if the entry should be left out of further rounds, because it failed or was far behind."""
        trials = self.trials[entry.text]
        is_behind = bool(trials) and all(t.stopped or self._is_far_behind(t, self._rows()) for t in trials)
        return entry.text in self.failures or is_behind

    def _is_far_behind(self, trial: MeasuredRun, rows: Sequence[Row]) -> bool:
        factor = self.asked.max_slowdown
        return factor is not None and is_far_behind(trial, rows, self._goal(rows), factor)

    def _should_stop(self, trial: MeasuredRun) -> bool:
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
        if self._has_none_left:
            return False
        if self.asked.rounds:
            return done < self.asked.rounds
        return done == 0 or (done < MAX_AUTO_ROUNDS and seconds * (done + 1) / done <= ROUNDS_S)

    def on_progress(self, part: float) -> None:
        """Report the fraction of the current run that is done, and estimate the time left."""
        now_s = time.monotonic()
        self.watcher.on_progress(part)
        elapsed_s = now_s - self._run_began_s
        if durations := [*self._durations, *([elapsed_s / part] if 0.1 <= part < 1 else [])]:
            each_s = statistics.fmean(durations)
            left_s = (1 - min(part, 1.0)) * each_s + self._runs_left * each_s
            rounds = self._round + 1
            per_round = sum(not self.is_eliminated(entry) for entry in self.entries)
            while self.needs_another_round(rounds, now_s - self._began_s + left_s):
                rounds = rounds + 1
                left_s = left_s + per_round * each_s
            self.watcher.on_eta(left_s)

    def run_once(self, entry: Entry, number: int) -> None:
        path = self.folder / f"{folder_name(entry)}-{number + 1}"
        # Only an entry's first trial can be stopped, so a row never mixes complete and partial trials.
        should_stop = self._should_stop if self.asked.max_slowdown and not self.trials[entry.text] else None
        self._run_began_s = time.monotonic()
        try:
            if holds_finished_run(path):  # it will be reused, so collect its warnings from the log
                observer = ProgressObserver(warnings=self.run_warnings[entry.text])
                for event in read_events(RunFolder(path).events):
                    observer.on_event(event)
            trial = self.train(entry, path, should_stop)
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
        if self.asked.trackers:
            log_run(RunFolder(path), self.asked.trackers, self.warnings)
        save(self.result(), self.folder)
        if (took_s := time.monotonic() - self._run_began_s) > trial.seconds:  # otherwise the run was reused
            self._durations.append(took_s)
        self.on_progress(1.0)
        self.watcher.on_trial(entry.text, trial)

    def entry(self, text: str) -> Entry:
        return next(entry for entry in self.entries if entry.text == text)

    # -- results

    def _row(self, entry: Entry) -> Row:
        return Row(
            entry=entry.text,
            pattern=entry.pattern,
            options=without_secrets(entry.options),
            if_one_dies=self.fate(entry),
            trials=self.trials[entry.text],
            failure=self.failures.get(entry.text, ""),
            is_exact=self.is_exact(entry),
            validation_examples=self.validation_examples,
        )

    def _rows(self) -> list[Row]:
        return [self._row(entry) for entry in self.entries if entry.text != BASELINE]

    def result(self) -> Comparison:
        """Return the comparison of the trials finished so far."""
        rows = self._rows()
        goal = self._goal(rows)
        baseline = next((self._row(e) for e in self.entries if e.text == BASELINE), None)
        advice = advise(rows, goal) if self.metrics else advise_by_throughput(rows, self.is_script)
        advice = against_baseline(advice, rows, baseline, goal, self.is_script)
        every = [*rows, *filter(None, [baseline])]
        advice = with_shortfall(advice, every, goal)
        if advice.leaders:
            advice = msgspec.structs.replace(advice, command=self.command(self.entry(advice.leaders[0])))
        return Comparison(
            task=self.asked.task,
            task_options=self.asked.task_options,
            workers=self.asked.workers,
            settings=self.asked.settings,
            budget=self.budget(),
            network=self.network,
            goal=goal,
            rows=rows,
            advice=advice,
            folder=str(self.folder),
            predictions=self.predictions(rows, goal) if goal is not None else [],
            warnings=[
                *self._named_warnings(),
                *self.missed_budget(every),
                *self._stopped(every),
                *goal_warnings(rows, goal),
                *device_warnings(every),
                *mixed_scores_warnings(self.folder),
            ],
            asked_network=self.asked.network,
            hosts=self.hosts,
            code=self.asked.code,
            max_slowdown=self.asked.max_slowdown,
            baseline=baseline,
            is_script=self.is_script,
        )

    def _named_warnings(self) -> list[str]:
        """Return each distinct warning once, after the names of the entries whose runs gave it."""
        sources: dict[str, list[str]] = {text: [] for text in self.warnings}
        for entry, texts in self.run_warnings.items():
            for text in texts:
                sources.setdefault(text, []).append(entry)
        patterns = self.run_warnings.keys() - {BASELINE}
        warnings = []
        for text, entries in sources.items():
            names = "all patterns" if len(patterns) > 1 and patterns.issubset(entries) else ", ".join(entries)
            warnings.append(f"{names}: {text}" if names else text)
        return warnings

    def _stopped(self, rows: Sequence[Row]) -> list[str]:
        if not (entries := [row.entry for row in rows if row.stopped]):
            return []
        return [
            f"Stopped early, after {self.asked.max_slowdown:g}x the training time of the fastest pattern: "
            f"{', '.join(entries)}. Their figures cover only part of the budget."
        ]

    def _goal(self, rows: Sequence[Row]) -> Goal | None:
        if not self.metrics:
            return None
        return (
            derive_goal(rows, self.metrics)
            if self.asked.target is None
            else goal_from_target(self.asked.target, self.metrics)
        )
