"""Reads a run's evaluations from its events, along with the time, examples and bytes needed to reach each one.

Seconds and bytes cover training only, as reported by the workers. They exclude startup, evaluations and checkpoints.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from typing import Literal

import msgspec

from weft.config import PLAN, RunFolder
from weft.events import Event, read_events
from weft.plan import Plan
from weft.report.summary import SHARES, Summary
from weft.serialization.bounded_json import decode_json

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


class Trial(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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


def training_seconds(ticks: Event) -> float:
    """Return the duration of the steps that a "ticks" event reports."""
    return float(sum(ticks.values.get(key, 0.0) for key in SHARES.values()))


class ProcessProgress:
    """The cumulative training time, examples and bytes sent of one process, recorded at each step that it reports."""

    def __init__(self) -> None:
        self.steps, self.seconds, self.examples, self.sent = [0], [0.0], [0.0], [0.0]

    def add(self, event: Event) -> None:
        values = event.values
        self.steps.append(values["last"])
        self.seconds.append(self.seconds[-1] + training_seconds(event))
        self.examples.append(self.examples[-1] + values.get("examples", 0))
        self.sent.append(self.sent[-1] + values["bytes_sent"] - values.get("bytes_between", 0))

    def roll_back(self, step: int) -> None:
        """Discard the reports after ``step``, because the run repeats those steps from a checkpoint."""
        kept = bisect_right(self.steps, step)
        for each in (self.steps, self.seconds, self.examples, self.sent):
            del each[kept:]

    def at(self, step: int, of: list[float]) -> float:
        """Return a cumulative total at ``step``, interpolated linearly between reports.

        Args:
            step: The training step.
            of: The series to read: ``self.seconds``, ``self.examples`` or ``self.sent``.
        """
        before = max(0, bisect_right(self.steps, step) - 1)
        if (after := before + 1) == len(self.steps) or step <= self.steps[before]:
            return of[before]
        share = (step - self.steps[before]) / (self.steps[after] - self.steps[before])
        return of[before] + share * (of[after] - of[before])


def trial_of(folder: RunFolder) -> Trial:
    """Return the measurements of a run that has finished or was stopped."""
    trial = read_trial(read_events(folder.events), str(folder.path))
    return msgspec.structs.replace(trial, stopped=folder.result() is None, device=device_of(folder))


def device_of(folder: RunFolder) -> str:
    """Return the device type of a run's workers, or "" if its plan cannot be read."""
    try:
        return decode_json((folder.path / PLAN).read_bytes(), Plan).members[0].device
    except (OSError, msgspec.MsgspecError, IndexError):
        return ""


def read_trial(events: Iterable[Event], run_dir: str) -> Trial:
    reader = TrialReader()
    for event in events:
        reader.add(event)
    return reader.trial(run_dir)


class TrialReader:
    """A reader that builds a ``Trial`` from a run's events, one event at a time. The run may still be in progress."""

    def __init__(self) -> None:
        self.summary, self.courses, self.evaluations = (
            Summary(),
            dict[tuple[str, int], ProcessProgress](),
            list[Event](),
        )

    def add(self, event: Event) -> None:
        self.summary.add(event)
        if event.kind == "ticks":
            self.courses.setdefault((event.role, event.member), ProcessProgress()).add(event)
        elif event.kind == "started" and (event.role, event.member) in self.courses:
            self.courses[event.role, event.member].roll_back(event.step)
        elif event.kind == "eval":
            self.evaluations.append(event)

    @property
    def workers(self) -> list[ProcessProgress]:
        """The progress of the workers that have reported any training time."""
        return [course for (role, _), course in self.courses.items() if role == "worker" and course.seconds[-1]]

    def trial(self, run_dir: str = "") -> Trial:
        """Return the measurements so far. At least one worker must have reported its training time."""
        summary, courses, workers = self.summary, self.courses.values(), self.workers
        reporter = max(courses, key=lambda course: course.examples[-1])
        seconds = max(course.seconds[-1] for course in workers)
        return Trial(
            run_dir=run_dir,
            steps=summary.step,
            examples=round(reporter.examples[-1]),
            seconds=seconds,
            examples_per_s=reporter.examples[-1] / seconds,
            bytes_per_worker=sum(course.sent[-1] for course in workers) / len(workers),
            peak_memory=max(summary.memory.values(), default=0),
            time=summary.shares,
            evaluations=[
                Evaluation(
                    step=event.step,
                    examples=round(reporter.at(event.step, reporter.examples)),
                    seconds=max(course.at(event.step, course.seconds) for course in workers),
                    bytes=round(sum(course.at(event.step, course.sent) for course in courses)),
                    metrics={n: v for n, v in event.values.items() if v is not None and math.isfinite(v)},
                )
                for event in self.evaluations
            ],
        )
