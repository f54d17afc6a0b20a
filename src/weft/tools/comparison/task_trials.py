"""The trials of a task: planning each entry, converting a budget to steps, and training."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from weft.clusters.interrupts import Interrupts
from weft.driver.planning.prepare import Prepared
from weft.engine.gradients.compression_plan import TOO_SMALL
from weft.engine.metric_goals import NO_VALIDATION
from weft.engine.pattern import describe_failure
from weft.errors import ConfigError
from weft.job.layouts import build_pattern
from weft.plan import Plan
from weft.report.measurement import Goal, MeasuredRun, trial_of
from weft.report.progress import ProgressObserver
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.entries import BASELINE, Entry
from weft.tools.comparison.folder import is_done
from weft.tools.comparison.forecast import predict
from weft.tools.comparison.goal import goal_from_target
from weft.tools.comparison.length import CALIBRATION, Calibration, misses_budget, steps_of
from weft.tools.comparison.local import ThisMachine
from weft.tools.comparison.results import Prediction, Row
from weft.tools.comparison.time_limit import TimeLimit, was_stopped
from weft.tools.comparison.trials import ComparisonRequest, Trials, Watcher
from weft.utils.formatting import format_seconds
from weft.utils.shell_commands import assignments, weft_command

#: Evaluations per run. The time to the goal is interpolated between them. There are fewer if they would cost more than
#: ``MAX_EVAL_FRACTION`` of the training time.
EVALUATIONS = 20
MIN_EVALUATIONS = 3
MAX_EVAL_FRACTION = 0.15
#: The length of the runs that choose the threads of the single process.
MIN_THREAD_STEPS = 3
MAX_THREAD_STEPS = 30
FORWARD = 1 / 3  # the cost of a forward pass, relative to a training step on the same examples


class TaskTrials(Trials):
    def __init__(
        self, asked: ComparisonRequest, place: ThisMachine, folder: Path, watcher: Watcher, interrupts: Interrupts
    ) -> None:
        super().__init__(asked, place.network, place.hosts, folder, watcher, interrupts)
        self.place = place
        self.common = {name: value for name, value in asked.settings.items() if name not in ("seconds", "examples")}
        self.steps: dict[str, int] = {}  # steps per run for each entry, if the budget is in seconds
        self.prepared: dict[str, Prepared] = {}  # by entry

    def make_plans(self) -> None:
        super().make_plans()
        for text, prepared in self.prepared.items():
            self.warnings += [f"{text}: {TOO_SMALL}." for note in prepared.plan.notes if TOO_SMALL in note][:1]
        for flag, value in {"--target": self.asked.target, "--max-slowdown": self.asked.max_slowdown}.items():
            if value and self.prepared and not self.metrics:
                raise ConfigError(
                    f"{flag} needs validation metrics, but {NO_VALIDATION}. Return one, or remove {flag} to compare "
                    "the throughput."
                )
        if self.asked.target is not None:
            goal_from_target(self.asked.target, self.metrics)

    def plan(self, entry: Entry) -> Entry:
        if entry.text == BASELINE:
            per_worker = self.common.get("threads", 1)
            threads = self.place.threads_alone(per_worker)
            if threads > per_worker:
                entry = entry._replace(options={"threads": threads})
        prepared = self._prepare(entry)
        if "examples" in self.asked.settings and "steps" not in self.common:  # planning has fixed the batch size
            self.common["steps"] = steps_of(self.asked.settings["examples"], prepared.config.batch)
            prepared = self._prepare(entry)
        if (fitting := prepared.plan.fitting) and not entry.options:
            entry = entry._replace(options={name: str(x) for name, x in fitting.items()})
            prepared = self._prepare(entry)
        self.prepared[entry.text] = prepared
        self.validation_examples = prepared.facts.data.test_examples
        self.warnings += [text for text in dict.fromkeys(prepared.facts.findings.warnings) if text not in self.warnings]
        return entry

    def _prepare(self, entry: Entry) -> Prepared:
        return self.place.plan(entry.pattern, *self._arguments(entry))

    def _arguments(self, entry: Entry, **more: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the pattern options and the settings of the entry's runs."""
        settings = self.common | ({"steps": self.steps[entry.text]} if entry.text in self.steps else {}) | more
        if entry.text != BASELINE:
            return entry.options, settings
        for each in self.prepared.values():  # a trainer's batch grows with the workers
            if each.config.task_settings and not each.pattern.workload.forms_own_batches:
                settings.setdefault("batch", each.config.batch)
        return {}, settings | entry.options | {"workers": 1}

    def is_exact(self, entry: Entry) -> bool:
        run = self.prepared.get(entry.text)
        return run is not None and not run.pattern.why_not_equivalent(run.facts, run.total_steps)

    def is_useful(self, entry: Entry) -> bool:
        return not any(TOO_SMALL in note for note in self.prepared[entry.text].plan.notes)

    @property
    def metrics(self) -> dict[str, str]:
        return next(iter(self.prepared.values())).plan.metric_goals if self.prepared else {}

    def train(self, entry: Entry, path: Path, should_stop: Callable[[MeasuredRun], bool] | None) -> MeasuredRun:
        if entry.text == BASELINE and entry.options and not self.trials[BASELINE]:
            entry = self.choose_threads(entry, path)
        if "seconds" in self.asked.settings and entry.text not in self.steps:
            self.find_length(entry, path)
        if not (should_stop and was_stopped(path, should_stop)) and not is_done(path):
            arguments = self._arguments(entry, save_every=0, eval_every=eval_every(self.prepared[entry.text].plan))
            with TimeLimit(should_stop, self.interrupts, self.on_progress, self.run_warnings[entry.text]) as watch:
                self.place.run(entry.pattern, *arguments, path, watch, self.interrupts)
        return trial_of(RunFolder.open(path))

    def choose_threads(self, entry: Entry, first: Path) -> Entry:
        """Give the single process only a worker's threads if that is faster, as it is for small models."""
        plain = entry._replace(options={})
        if RunFolder.holds_run(first):
            is_faster = RunFolder.open(first).config().threads != entry.options["threads"]
        elif seconds := self.asked.settings.get("seconds"):
            is_faster = self.throughput(plain, seconds) > self.throughput(entry, seconds)
        else:
            longest = max((trial.steps for trials in self.trials.values() for trial in trials), default=0)
            steps = max(MIN_THREAD_STEPS, min(round(CALIBRATION * longest), MAX_THREAD_STEPS))
            is_faster = self.time_short_run(plain, steps).seconds < self.time_short_run(entry, steps).seconds
        if is_faster:
            self.entries[self.entries.index(entry)] = plain
        return plain if is_faster else entry

    def find_length(self, entry: Entry, first: Path) -> None:
        """Choose the number of steps that makes a run of ``entry`` last as long as the time budget.

        ``first`` is the folder of the entry's first run. If that run has already finished, its step count is reused.
        """
        if not (is_done(first) and (steps := RunFolder.open(first).config().steps)):
            seconds = self.asked.settings["seconds"]
            steps = max(1, round(self.throughput(entry, seconds) * seconds / self.prepared[entry.text].config.batch))
        self.steps[entry.text] = steps
        self.prepared[entry.text] = self._prepare(entry)

    def throughput(self, entry: Entry, budget_s: float) -> float:
        """Return the examples per second in the first steps of a run, which is then ended without an evaluation."""
        prepared = self.prepared[entry.text]
        path = self.folder / "trying"
        # On one host, a round costs little.
        period = prepared.plan.period if prepared.facts.machines.between_hosts else 1
        try:
            with Calibration(budget_s, period, self.interrupts) as watch:
                self.place.run(entry.pattern, *self._arguments(entry, save_every=0), path, watch, self.interrupts)
            return watch.examples_per_s
        finally:
            shutil.rmtree(path, ignore_errors=True)

    def time_short_run(self, entry: Entry, steps: int, place: ThisMachine | None = None) -> MeasuredRun:
        """Time a short run and delete its run folder."""
        path = self.folder / "trying"
        arguments = self._arguments(entry, epochs=None, steps=steps, save_every=0)
        try:
            (place or self.place).run(entry.pattern, *arguments, path, ProgressObserver(), self.interrupts)
            return trial_of(RunFolder.open(path))
        finally:
            shutil.rmtree(path, ignore_errors=True)

    def command(self, entry: Entry) -> str:
        config = self.prepared[entry.text].config
        if not config.task.target:
            return ""
        options, settings = self._arguments(entry)
        if {"seconds", "examples"} & self.asked.settings.keys():  # a budget for the comparison only
            del settings["steps"]
        words = [word for each in assignments(self.asked.task_options) for word in ("-t", each)]
        if entry.text != BASELINE:
            words += ["--hosts", self.hosts] if self.hosts else ["--workers", str(self.asked.workers)]
            words += [f"--env={name}" for name in config.env or ()]
            if config.insecure:
                words.append("--insecure")
            words += ["--pattern", entry.pattern]
        words += [word for each in assignments(options) for word in ("-o", each)]
        words += [word for name, x in settings.items() for word in (f"--{name.removesuffix('_s')}", str(x))]
        return weft_command("run", self.asked.task, *words)

    def fate(self, entry: Entry) -> str:
        if entry.text not in self.prepared or entry.text == BASELINE:
            return ""
        return describe_failure(build_pattern(entry.pattern, entry.options), self.asked.workers)

    def predictions(self, rows: Sequence[Row], goal: Goal) -> list[Prediction]:
        return predict(rows, self.prepared, goal)

    def missed_budget(self, rows: Sequence[Row]) -> list[str]:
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

    def budget(self) -> str:
        prepared = next(iter(self.prepared.values()), None)
        if "seconds" in self.asked.settings:
            return f"about {format_seconds(self.asked.settings['seconds'])} of training"
        return describe_budget(prepared.plan) if prepared else ""


def eval_every(plan: Plan) -> int:
    """Return the number of steps between evaluations.

    Unless the config already sets the interval, it is a multiple of the pattern's synchronization period. The replicas
    are in sync at those steps, so evaluating needs no extra communication.
    """
    if not plan.test_examples:
        return 0
    if every := plan.config.get("eval_every"):  # a schedule that monitors a metric depends on this interval
        return int(every)
    paid = MAX_EVAL_FRACTION * plan.steps * plan.batch / (FORWARD * plan.test_examples)
    number = min(EVALUATIONS, max(MIN_EVALUATIONS, paid))
    return max(1, (round if number > MIN_EVALUATIONS else math.ceil)(plan.steps / number / plan.period)) * plan.period


def describe_budget(plan: Plan) -> str:
    if plan.epochs is None or plan.epochs < 1:
        return f"{plan.steps * plan.batch:,} examples"
    return f"{plan.epochs:.3g} epochs"
