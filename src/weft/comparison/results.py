"""What a comparison has found, as it is returned, saved (comparison.json) and shown."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from statistics import median
from typing import Any, NamedTuple

import msgspec

from weft.report.measurement import Goal, Trial
from weft.utils.safe_text import hide_options


class Spread(NamedTuple):
    """The median, minimum and maximum of repeated measurements."""

    middle: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Spread:
        found = sorted(value for value in values if not math.isnan(value))
        return cls(median(found), found[0], found[-1]) if found else cls(math.nan, math.nan, math.nan)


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
