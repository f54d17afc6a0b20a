"""Reads a run's evaluations from its events, along with the time, examples and bytes needed to reach each one.

Seconds and bytes cover training only, as reported by the workers. They exclude startup, evaluations and checkpoints.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from weft.events import GROUP, Event, TicksPayload, payload_of, per_worker, read_events
from weft.plan import Plan
from weft.report.run_state import MemberKey, activity_seconds, discard_after
from weft.report.summary import Summary
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import PLAN, RunFolder

Direction = Literal["min", "max"]
NOT_REACHED = math.inf


class Goal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The goal of a comparison. A run reaches it when ``metric`` first equals or beats ``value``."""

    metric: str
    direction: Direction
    value: float
    asked: bool  # True if the user set it, False if it was derived from the results

    @property
    def sign(self) -> int:
        """1 if higher values are better, -1 if lower values are."""
        return 1 if self.direction == "max" else -1

    def is_reached(self, value: float) -> bool:
        return value >= self.value if self.direction == "max" else value <= self.value

    def __str__(self) -> str:
        return f"{self.metric} {self.value:.4g}"


class Evaluation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One evaluation on the validation set.

    ``examples``, ``seconds`` and ``bytes`` are totals up to this evaluation: the examples trained on, the training
    time, and the bytes sent by all processes.
    """

    step: int
    examples: int
    seconds: float
    bytes: int
    metrics: dict[str, float]


class MeasuredRun(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The measurements of one run. ``seconds`` is training time and excludes startup."""

    run_dir: str
    steps: int
    examples: int
    seconds: float
    examples_per_s: float
    bytes_per_worker: float
    peak_memory: int  # peak bytes of a step in any worker, or 0 if unknown
    time: dict[str, float]  # fractions of the time: compute, communication, waiting, data
    evaluations: list[Evaluation]  # in order; the last one is the final evaluation
    stopped: bool = False  # whether max_slowdown stopped it early
    device: str = ""  # the workers' device type, or "" if unknown
    layout: str = ""  # the one that --pattern auto has chosen

    def at_end(self, metric: str) -> float:
        return self.evaluations[-1].metrics.get(metric, math.nan) if self.evaluations else math.nan

    def seconds_to(self, goal: Goal) -> float:
        """Return the training time until the run first reached ``goal``, or infinity if it never did.

        The time is interpolated linearly between evaluations.
        """
        return self._until(goal, "seconds")

    def examples_to(self, goal: Goal) -> float:
        return self._until(goal, "examples")

    def bytes_to(self, goal: Goal) -> float:
        return self._until(goal, "bytes")

    def seconds_to_settle(self, goal: Goal) -> float:
        """Return when the run last regained ``goal`` after reaching and missing it, or 0 if it never did."""
        reached_s = self.seconds_to(goal)
        later = [each for each in self.evaluations if each.seconds > reached_s and goal.metric in each.metrics]
        reached = [goal.is_reached(each.metrics[goal.metric]) for each in later]
        return max((each.seconds for each, was, now in zip(later[1:], reached, reached[1:]) if now > was), default=0.0)

    def _until(self, goal: Goal, of: Literal["seconds", "examples", "bytes"]) -> float:
        before: Evaluation | None = None
        for each in self.evaluations:
            value = each.metrics.get(goal.metric, math.nan)
            at = float(getattr(each, of))
            if goal.is_reached(value):
                if before is None:
                    return at
                was = before.metrics[goal.metric]
                begun = float(getattr(before, of))
                return begun + (at - begun) * (goal.value - was) / (value - was) if value != was else at
            before = each if math.isfinite(value) else None
        return NOT_REACHED


def training_seconds(ticks: Event) -> float:
    """Return the duration of the steps that a "ticks" event reports."""
    return sum(activity_seconds(ticks).values())


class Cumulative(NamedTuple):
    """The training time, examples and bytes sent of one process up to a step."""

    step: float = 0
    seconds: float = 0.0
    examples: float = 0.0
    sent: float = 0.0


def interpolate(reports: list[Cumulative], step: float) -> Cumulative:
    """Return a process's totals at ``step``, interpolated linearly between its reports."""
    index = bisect_right(reports, step, key=lambda report: report.step)
    before = reports[index - 1]
    if index == len(reports):
        return before
    after = reports[index]
    fraction = (step - before.step) / (after.step - before.step)
    return Cumulative(*(a + fraction * (b - a) for a, b in zip(before, after)))


def trial_of(folder: RunFolder) -> MeasuredRun:
    """Return the measurements of a run that has finished or was stopped."""
    trial = read_trial(read_events(folder.events), str(folder.path))
    auto = folder.config().auto
    return msgspec.structs.replace(
        trial, stopped=folder.result() is None, device=device_of(folder), layout=auto.name if auto else ""
    )


def device_of(folder: RunFolder) -> str:
    """Return the device type of a run's workers, or "" if its plan cannot be read."""
    try:
        return decode_json((folder.path / PLAN).read_bytes(), Plan).members[0].device
    except (OSError, msgspec.MsgspecError, IndexError):
        return ""


def read_trial(events: Iterable[Event], run_dir: str) -> MeasuredRun:
    return TrialReader(events).trial(run_dir)


class TrialReader(Summary):
    """A reader that builds a ``MeasuredRun`` from events, one at a time. The run may still be in progress."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        super().__init__()
        self.progress: dict[MemberKey, list[Cumulative]] = {}
        self._group_size = 1  # the workers that the reports of GROUP stand for
        for event in events:
            self.add(event)

    def add(self, event: Event) -> None:
        super().add(event)
        if ticks := payload_of(event, TicksPayload):
            reports = self.progress.setdefault((event.role, event.member), [Cumulative()])
            self._group_size = ticks.get("workers", self._group_size)
            _, seconds, examples, sent = reports[-1]
            seconds += training_seconds(per_worker(event))
            examples += ticks.get("examples", 0)
            sent += ticks["bytes_sent"] - ticks.get("bytes_between", 0)
            reports.append(Cumulative(ticks["last"], seconds, examples, sent))

    def rewind(self, step: int) -> None:
        super().rewind(step)
        for reports in self.progress.values():
            discard_after(reports, step)

    @property
    def workers(self) -> list[list[Cumulative]]:
        """The reports of the workers that have any training time."""
        return [
            reports for (role, _), reports in self.progress.items() if role in ("worker", GROUP) and reports[-1].seconds
        ]

    def trial(self, run_dir: str = "") -> MeasuredRun:
        """Return the measurements so far. At least one worker must have reported its training time."""
        processes = self.progress.values()
        workers = self.workers
        reporter = max(processes, key=lambda reports: reports[-1].examples)
        seconds = max(reports[-1].seconds for reports in workers)
        return MeasuredRun(
            run_dir=run_dir,
            steps=self.step,
            examples=round(reporter[-1].examples),
            seconds=seconds,
            examples_per_s=reporter[-1].examples / seconds,
            bytes_per_worker=sum(reports[-1].sent for reports in workers) / (len(workers) + self._group_size - 1),
            peak_memory=max(self.memory.values(), default=0),
            time=self.total.shares,
            evaluations=[
                Evaluation(
                    step=step,
                    examples=round(interpolate(reporter, step).examples),
                    seconds=max(interpolate(reports, step).seconds for reports in workers),
                    bytes=round(sum(interpolate(reports, step).sent for reports in processes)),
                    metrics={name: value for name, value in metrics.items() if math.isfinite(value)},
                )
                for step, metrics in self.evals
            ],
        )
