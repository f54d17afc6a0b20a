"""The result of a comparison, as returned by ``weft.compare`` and saved in comparison.json."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from statistics import median
from typing import Any, NamedTuple

import msgspec

from weft.report.measurement import Goal, MeasuredRun
from weft.report.notebook import PrintedResult
from weft.tools.comparison.entries import BASELINE
from weft.tools.comparison.labels import make_labels, split_entry, worker_noun
from weft.utils.redaction import without_secrets
from weft.utils.shell_commands import assignments

TIE = 0.15  # predictions that differ by less than this fraction do not show which pattern is faster


class Spread(NamedTuple):
    """The median, minimum and maximum of repeated measurements."""

    middle: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Spread:
        ordered = sorted(value for value in values if not math.isnan(value))
        return cls(median(ordered), ordered[0], ordered[-1]) if ordered else cls(math.nan, math.nan, math.nan)


class Row(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The measurements for one entry of `--patterns`. ``failure`` says why the entry was skipped or failed."""

    entry: str
    pattern: str
    options: dict[str, Any] = {}
    if_one_dies: str = ""
    trials: list[MeasuredRun] = []
    failure: str = ""
    is_exact: bool = False  # whether it is known to make the same updates as one process
    validation_examples: int = 0  # 0 if unknown

    @property
    def hidden_options(self) -> str:
        """The options that Weft has chosen for this row, and that its entry therefore does not show."""
        return "" if "=" in self.entry else " ".join(assignments(self.options))

    def spread(self, name: str) -> Spread:
        """Return the spread of the ``MeasuredRun`` attribute ``name`` over this row's trials."""
        return Spread.of(getattr(trial, name) for trial in self.trials)

    def at_end(self, metric: str) -> Spread:
        return Spread.of(trial.at_end(metric) for trial in self.trials)

    def curves(self, metric: str) -> list[list[float]]:
        """Return one list per trial with the values of ``metric`` at its evaluations.

        Non-finite values are left out, and so are trials without any finite value.
        """
        values = ([e.metrics[metric] for e in t.evaluations if metric in e.metrics] for t in self.trials)
        return [curve for curve in values if curve]

    def best(self, goal: Goal) -> Spread:
        """Find each trial's best value of the goal's metric, and return the median, minimum and maximum of those."""
        return Spread.of(map(max if goal.direction == "max" else min, self.curves(goal.metric)))

    def seconds_to(self, goal: Goal) -> Spread:
        return Spread.of(trial.seconds_to(goal) for trial in self.trials)

    def seconds_to_settle(self, goal: Goal) -> float:
        return Spread.of(trial.seconds_to_settle(goal) for trial in self.trials).middle

    def examples_to(self, goal: Goal) -> Spread:
        return Spread.of(trial.examples_to(goal) for trial in self.trials)

    @property
    def stopped(self) -> bool:
        """Whether a trial was stopped early because it was far behind."""
        return any(trial.stopped for trial in self.trials)

    @property
    def device(self) -> str:
        """The device type that the workers ran on, or "" if it is unknown. Several are joined with "/"."""
        return "/".join(dict.fromkeys(trial.device for trial in self.trials if trial.device))

    @property
    def time(self) -> dict[str, float]:
        names = self.trials[0].time if self.trials else {}
        return {name: median(trial.time[name] for trial in self.trials) for name in names}


class Advice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The recommendation of a comparison.

    Attributes:
        winner: The fastest entry, or the simplest exact one that ties with it. Empty if none can be recommended.
        text: The recommendation and its reason.
        runner_up: The winner's closest rival, if another one reached the goal.
        is_close: Whether the difference between the two is within the measurement noise.
        use_one_process: Whether even the winner is not clearly faster than a single process.
        command: The command that follows the recommendation, or an empty string if there is none.
    """

    winner: str
    text: str
    runner_up: str = ""
    is_close: bool = False
    use_one_process: bool = False
    command: str = ""

    @property
    def leaders(self) -> list[str]:
        """The recommended entries: the winner, plus the runner-up if the two are tied. Empty if there is no winner."""
        if self.use_one_process:
            return [BASELINE]
        entries = [self.winner, self.runner_up] if self.is_close else [self.winner]
        return [entry for entry in entries if entry]


class Prediction(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The predicted time that one entry needs to reach the goal, for a given worker count and link speed.

    ``measured`` is the time derived from a real run under those conditions, or None if there was no such run.
    """

    entry: str
    workers: int
    mbit: float
    seconds: float
    measured: float | None = None

    @property
    def known(self) -> float:
        """The measured time if there is one, and otherwise the predicted time."""
        return self.seconds if self.measured is None else self.measured


class Comparison(PrintedResult, msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The result of ``weft.compare``, with one row per entry of `--patterns`, in the given order.

    Iterate over it to get the rows, or look one up by its entry, as in ``comparison["localsgd"]``. The row of
    the single process is not among them, but in ``baseline``. It prints, and displays in a notebook, as the table of
    `weft compare`.
    """

    task: str
    task_options: dict[str, Any]
    workers: int
    settings: dict[str, Any]  # the run settings that differ from their defaults
    budget: str  # for display
    network: str  # for display
    goal: Goal | None  # None if nothing was measured
    rows: list[Row]
    advice: Advice
    folder: str
    predictions: list[Prediction] = []
    warnings: list[str] = []
    asked_network: str = ""  # the --network value as given
    hosts: str = ""  # the real hosts that the trials ran on, as --hosts takes them
    code: str = ""  # a digest of the task's source
    max_slowdown: float | None = None
    baseline: Row | None = None
    is_script: bool = False  # ``task_options`` then holds the script's "args" and the "metrics"
    version: int = 1

    _printer = "weft.tools.comparison.table:print_comparison"

    def __iter__(self) -> Iterator[Row]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, entry: str) -> Row:
        return {row.entry: row for row in self.all_rows}[entry]

    @property
    def all_rows(self) -> list[Row]:
        return [*self.rows, *filter(None, [self.baseline])]

    @property
    def worker_noun(self) -> str:
        return worker_noun(self.workers, self.asked_network, self.hosts)

    @property
    def labels(self) -> dict[str, str]:
        """The name of each entry in the reports, such as "Local SGD, int8"."""
        return make_labels((row.entry for row in self.rows), self.worker_noun)

    def join_labels(self, entries: Iterable[str]) -> str:
        return "; ".join(self.labels[entry] for entry in entries)

    def unlabeled_options(self, row: Row) -> list[str]:
        """Return the row's options that its label does not show, and the layouts that ``auto`` has chosen."""
        periods = [option for option in split_entry(row.entry) if option.startswith("every=")]
        options = [option for option in periods if option not in self.labels[row.entry]] + row.hidden_options.split()
        return [*options, *dict.fromkeys(trial.layout for trial in row.trials if trial.layout)]

    @property
    def mixes_devices(self) -> bool:
        return bool(device_warnings(self.all_rows))

    @property
    def ranking(self) -> list[Row]:
        """All rows that have a measurement, ordered by the time to the goal and then by throughput."""
        return sorted(
            (row for row in self.all_rows if row.trials),
            key=lambda row: (
                row.seconds_to(self.goal).middle if self.goal else 0,
                -row.spread("examples_per_s").middle,
            ),
        )

    def speedup(self, row: Row) -> float:
        """Return how many times faster than one process the row reaches the goal, or NaN if that is unknown.

        Without a goal, this is the ratio of the throughputs.
        """
        if self.baseline is None or not (self.baseline.trials and row.trials):
            return math.nan
        if self.goal is None:
            return row.spread("examples_per_s").middle / (self.baseline.spread("examples_per_s").middle or math.nan)
        baseline_s, row_s = (each.seconds_to(self.goal).middle for each in (self.baseline, row))
        return baseline_s / row_s if math.isfinite(baseline_s + row_s) and row_s else math.nan

    def fates(self) -> list[tuple[str, list[str]]]:
        """Group the entries by how their pattern handles a process failure. Return (description, entries) pairs."""
        alike: dict[str, list[str]] = {}
        for row in self.rows:
            if row.trials and row.if_one_dies:
                alike.setdefault(row.if_one_dies, []).append(row.entry)
        return list(alike.items())

    def prediction_notes(self) -> list[str]:
        """Return notes on how the predictions treat patterns that did not reach the goal."""
        if (goal := self.goal) is None or not self.advice.winner or self.is_script:
            return []
        missed = [row.entry for row in self.rows if row.trials and math.isinf(row.examples_to(goal).middle)]
        predicted = {each.entry for each in self.predictions}
        notes = []
        if assumed := [entry for entry in missed if entry in predicted]:
            notes.append(
                f"Predicted without having reached the goal: {self.join_labels(assumed)}. A pattern that is equivalent "
                "to a single process is assumed to need as many examples as the patterns that did reach it."
            )
        if unknown := [entry for entry in missed if entry not in predicted]:
            notes.append(
                f"No prediction for {self.join_labels(unknown)}, which did not reach the goal and might win on another "
                "link. Train for longer or set an easier --target."
            )
        return notes

    def as_json(self) -> dict[str, Any]:
        """Return the comparison as JSON-compatible data, with the summary statistics added to each row."""
        document: dict[str, Any] = msgspec.to_builtins(self) | {"task_options": without_secrets(self.task_options)}
        for row, plain in zip(self.all_rows, [*document["rows"], document["baseline"]]):
            plain.update(figures(row, self.goal), speedup=None if math.isnan(x := self.speedup(row)) else x)
        return document


def device_warnings(rows: Iterable[Row]) -> list[str]:
    """Return a warning if the rows ran on different types of devices."""
    entries: dict[str, list[str]] = {}
    for row in rows:
        if row.device:
            entries.setdefault(row.device, []).append(row.entry)
    where = "; ".join(f"{', '.join(names)} on {device}" for device, names in entries.items())
    if len(entries) <= 1:
        return []
    return [
        f"The rows ran on different devices ({where}), so the ranking compares hardware as well as patterns. To "
        "compare only the patterns, run them on the same device. `weft explain` shows why each one was chosen."
    ]


def by_time(predictions: Iterable[Prediction]) -> list[Prediction]:
    """Sort the predictions for one network, fastest first. Plain ``allreduce`` wins a near tie, because it is exact."""
    return sorted(predictions, key=lambda each: each.known / (1 + TIE if each.entry == "allreduce" else 1))


def relative_errors(predictions: Iterable[Prediction]) -> list[float]:
    """Return the relative error of each prediction that was checked with a run."""
    return [abs(each.seconds - each.measured) / each.measured for each in predictions if each.measured]


FIGURES = ("examples_per_s", "bytes_per_worker", "peak_memory")


def figures(row: Row, goal: Goal | None) -> Mapping[str, Any]:
    """Return a row's summary statistics and time breakdown as JSON-compatible data.

    Each statistic has a median ("middle"), minimum ("low") and maximum ("high"). Non-finite values become None, such as
    the time to a goal that was never reached.
    """
    spreads = {name: row.spread(name) for name in FIGURES}
    if goal is not None:
        spreads |= {"seconds_to_goal": row.seconds_to(goal), goal.metric: row.at_end(goal.metric)}
    plain = {name: {k: v if math.isfinite(v) else None for k, v in s._asdict().items()} for name, s in spreads.items()}
    return {"figures": plain, "time": row.time, "device": row.device}
