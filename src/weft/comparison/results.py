"""What a comparison has found, as it is returned, saved (comparison.json) and shown."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from statistics import median
from typing import Any, Literal, NamedTuple

import msgspec

from weft.utils.safe_text import hide_options

Direction = Literal["min", "max"]
NOT_REACHED = math.inf


class Spread(NamedTuple):
    """The median, minimum and maximum of repeated measurements."""

    middle: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Spread:
        found = sorted(value for value in values if not math.isnan(value))
        return cls(median(found), found[0], found[-1]) if found else cls(math.nan, math.nan, math.nan)


class Goal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the patterns race for: the first moment at which ``metric`` is ``value`` or better."""

    metric: str
    direction: Direction
    value: float
    asked: bool  # by the user; else it was set from what the patterns came to

    @property
    def sign(self) -> int:
        """1 if higher values are better, -1 if lower values are."""
        return 1 if self.direction == "max" else -1

    def is_reached(self, value: float) -> bool:
        return value >= self.value if self.direction == "max" else value <= self.value

    def __str__(self) -> str:
        return f"{self.metric} {self.value:.4g}"


class Evaluation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """On held-out data. ``seconds``: since training began; ``bytes``: sent by all processes until then."""

    step: int
    examples: int
    seconds: float
    bytes: int
    metrics: dict[str, float]


class Trial(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run of one entry. ``seconds``: of training, without starting processes."""

    run_dir: str
    steps: int
    examples: int
    seconds: float
    examples_per_s: float
    bytes_per_worker: float
    peak_memory: int  # bytes that a step took at most in a worker; 0: it could not be told
    time: dict[str, float]  # parts of the workers' time: compute, communication, waiting, data
    evaluations: list[Evaluation]  # the last is at the end
    stopped: bool = False  # before the end of its budget, by max_slowdown

    def at_end(self, metric: str) -> float:
        return self.evaluations[-1].metrics.get(metric, math.nan) if self.evaluations else math.nan

    def seconds_to(self, goal: Goal) -> float:
        """Between two evaluations the metric is taken to move evenly. NOT_REACHED if it never came so far."""
        return self._until(goal, "seconds")

    def examples_to(self, goal: Goal) -> float:
        return self._until(goal, "examples")

    def bytes_to(self, goal: Goal) -> float:
        return self._until(goal, "bytes")

    def _until(self, goal: Goal, of: Literal["seconds", "examples", "bytes"]) -> float:
        before: Evaluation | None = None
        for each in self.evaluations:
            value, at = each.metrics.get(goal.metric, math.nan), float(getattr(each, of))
            if goal.is_reached(value):
                if before is None:
                    return at
                was, begun = before.metrics[goal.metric], float(getattr(before, of))
                return begun + (at - begun) * (goal.value - was) / (value - was) if value != was else at
            before = each if math.isfinite(value) else None
        return NOT_REACHED


class Row(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What was measured of one entry of `--patterns`. ``failure``: why it has no trials, or no more."""

    entry: str
    pattern: str
    options: dict[str, Any] = {}
    if_one_dies: str = ""
    trials: list[Trial] = []
    failure: str = ""

    def spread(self, name: str) -> Spread:
        """The spread of the ``Trial`` attribute ``name`` over this row's trials."""
        return Spread.of(getattr(trial, name) for trial in self.trials)

    def at_end(self, metric: str) -> Spread:
        return Spread.of(trial.at_end(metric) for trial in self.trials)

    def curves(self, metric: str) -> list[list[float]]:
        """Return the finite values of ``metric`` in each trial that has any."""
        values = ([e.metrics[metric] for e in t.evaluations if metric in e.metrics] for t in self.trials)
        return [curve for curve in values if curve]

    def best(self, goal: Goal) -> Spread:
        """How near its runs ever came to the goal."""
        return Spread.of(map(max if goal.direction == "max" else min, self.curves(goal.metric)))

    def seconds_to(self, goal: Goal) -> Spread:
        return Spread.of(trial.seconds_to(goal) for trial in self.trials)

    def examples_to(self, goal: Goal) -> Spread:
        return Spread.of(trial.examples_to(goal) for trial in self.trials)

    @property
    def stopped(self) -> bool:
        """Whether a trial was stopped early because it was far behind."""
        return any(trial.stopped for trial in self.trials)

    @property
    def time(self) -> dict[str, float]:
        names = self.trials[0].time if self.trials else {}
        return {name: median(trial.time[name] for trial in self.trials) for name in names}


class Advice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """``winner``: its entry; empty: nothing can be recommended, and ``text`` says why. ``is_close``: another did as well, within what was measured."""

    winner: str
    text: str
    runner_up: str = ""
    is_close: bool = False

    @property
    def leaders(self) -> list[str]:
        """The winner, or both entries of a tie."""
        return [entry for entry in (self.winner, self.runner_up * self.is_close) if entry]


class Prediction(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Seconds to the goal with so many workers over such a link. ``measured``: what a run there took; None: nobody tried."""

    entry: str
    workers: int
    mbit: float
    seconds: float
    measured: float | None = None

    @property
    def known(self) -> float:
        """What was measured, or else what is predicted."""
        return self.seconds if self.measured is None else self.measured


class Comparison(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Its rows are those of `--patterns`, in that order: ``for row in comparison``, ``comparison["localsgd"]``."""

    task: str
    task_options: dict[str, Any]
    workers: int
    settings: dict[str, Any]  # what else was set, and the batch
    budget: str  # in words
    network: str  # in words
    goal: Goal | None  # None: nothing was measured
    rows: list[Row]
    advice: Advice
    folder: str
    predictions: list[Prediction] = []
    warnings: list[str] = []
    asked_network: str = ""  # as the user wrote it
    code: str = ""  # a digest of the task's
    max_slowdown: float | None = None
    version: int = 1

    def __iter__(self) -> Iterator[Row]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, entry: str) -> Row:
        return next(row for row in self.rows if row.entry == entry)

    def fates(self) -> list[tuple[str, list[str]]]:
        """What becomes of a run when a process dies, and which entries it holds for."""
        alike: dict[str, list[str]] = {}
        for row in self.rows:
            if row.trials:
                alike.setdefault(row.if_one_dies, []).append(row.entry)
        return list(alike.items())

    def prediction_notes(self) -> list[str]:
        """Explain what the predictions do about the patterns that did not reach the goal."""
        if (goal := self.goal) is None or not self.advice.winner:
            return []
        missed = [row.entry for row in self.rows if row.trials and math.isinf(row.examples_to(goal).middle)]
        predicted, notes = {each.entry for each in self.predictions}, []
        if assumed := [entry for entry in missed if entry in predicted]:
            notes.append(
                f"Predicted without having reached the goal: {', '.join(assumed)}. A pattern that equals a single "
                "process is assumed to need as many examples as the patterns that did reach it."
            )
        if unknown := [entry for entry in missed if entry not in predicted]:
            notes.append(
                f"No prediction for {', '.join(unknown)}, which did not reach the goal and might win on another link. "
                "Train for longer or set an easier --target."
            )
        return notes

    def as_json(self) -> dict[str, Any]:
        """All that is known, with the figures of the table for each row."""
        whole: dict[str, Any] = msgspec.to_builtins(self) | {"task_options": hide_options(self.task_options)}
        for row, plain in zip(self.rows, whole["rows"], strict=True):
            plain.update(figures(row, self.goal))
        return whole


def errors_of(predictions: Iterable[Prediction]) -> list[float]:
    """By which part of what was measured each was off, of those that were checked."""
    return [abs(each.seconds - each.measured) / each.measured for each in predictions if each.measured]


def format_link(mbit: float) -> str:
    return f"{mbit / 1000:g} Gbit/s" if mbit >= 1000 else f"{mbit:g} Mbit/s"


FIGURES = ("examples_per_s", "bytes_per_worker", "peak_memory")


def figures(row: Row, goal: Goal | None) -> Mapping[str, Any]:
    """A row's figures for the table, each as {middle, low, high}; None means not reached or not measured."""
    found = {name: row.spread(name) for name in FIGURES}
    if goal is not None:
        found |= {"seconds_to_goal": row.seconds_to(goal), goal.metric: row.at_end(goal.metric)}
    plain = {name: {k: v if math.isfinite(v) else None for k, v in s._asdict().items()} for name, s in found.items()}
    return {"figures": plain, "time": row.time}
