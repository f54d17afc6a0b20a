"""The data for a run's HTML report, collected in one pass over its events.

Times count only while the run is active, so the time between stopping a run and resuming it is left out.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

from weft.events import Event, losses_of
from weft.report.formatting import (
    format_bytes,
    format_members,
    format_metric,
    format_resize,
    format_seconds,
    format_view,
)
from weft.report.summary import SHARES, number

Who = tuple[str, int]  # role, member
Outcome = Literal["finished", "failed", "stopped", "going", "lost"]


@dataclass
class Tick:
    """One progress report of a process.

    Attributes:
        begin: The start of the reported interval, in seconds since the run started.
        end: The end of that interval.
        seconds: The time spent on each activity, such as compute or waiting.
        num_bytes: The bytes sent during the interval.
        steps: The number of steps taken during the interval.
    """

    begin: float
    end: float
    seconds: dict[str, float]
    num_bytes: float
    steps: int


@dataclass
class Member:
    ticks: list[Tick] = field(default_factory=list)
    usage: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    sent: dict[str, float] = field(default_factory=dict)  # bytes by group, if the process is in several groups
    memory: dict[str, Any] = field(default_factory=dict)  # the newest "memory" event
    marked: float = 0.0  # the end of its last reported interval

    def total(self, share: str) -> float:
        return sum(t.seconds[share] for t in self.ticks)

    @property
    def num_bytes(self) -> float:
        return sum(t.num_bytes for t in self.ticks)

    @property
    def steps(self) -> int:
        return sum(t.steps for t in self.ticks)

    def peak(self, key: str) -> float:
        """Return the maximum of ``key`` over the "usage" events, or 0 if none has it."""
        return max((float(values.get(key, 0)) for _, values in self.usage), default=0.0)


@dataclass(frozen=True)
class Mark:
    """An event to show on the time axis and in the event table."""

    time: float
    step: int
    kind: str
    who: str
    text: str


@dataclass
class StepSeries:
    """A series of values, ordered by step."""

    steps: list[int] = field(default_factory=list)
    values: list[float] = field(default_factory=list)

    def put(self, step: int, value: float) -> None:
        """Insert a value in step order, replacing any earlier value for the same step."""
        place = slice(bisect.bisect_left(self.steps, step), bisect.bisect_right(self.steps, step))
        self.steps[place], self.values[place] = [step], [value]

    def cut(self, step: int) -> StepSeries:
        """Remove and return the values after ``step``."""
        kept = sum(1 for s in self.steps if s <= step)
        rest = StepSeries(self.steps[kept:], self.values[kept:])
        del self.steps[kept:], self.values[kept:]
        return rest


class History:
    """The time series and notable events of a run. Add events in order. Unknown kinds are ignored."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.loss = StepSeries()  # training loss by step
        self.undone: list[StepSeries] = []  # the losses of steps that a restart or resume rolled back
        self.evals: dict[str, StepSeries] = {}  # by metric
        self.logged: dict[str, StepSeries] = {}  # the values that a script passed to run.log, by name
        self.members: dict[Who, Member] = {}
        self.marks: list[Mark] = []
        self.started_at: float | None = None  # wall-clock time
        self.ended_at = 0.0
        self.seconds = 0.0  # active time
        self.launches = 0
        self.failure: Event | None = None  # the failure that ended the run
        self.last: Literal["", "finished", "stopped", "failed"] = ""
        self._paused = 0.0
        self._loss_step = self._tick_step = 0
        for event in events:
            self.add(event)

    @property
    def step(self) -> int:
        return self._loss_step if self.loss.steps else self._tick_step  # a script's own loop reports no losses

    def add(self, event: Event) -> None:
        if self.started_at is None:
            self.started_at = self.ended_at = event.time
        if event.kind == "plan":
            if self.launches:
                self._paused += max(0.0, event.time - self.ended_at)
            self.launches += 1
            self.last, self.failure = "", None
        self.ended_at = max(self.ended_at, event.time)
        now = event.time - self.started_at - self._paused
        self.seconds = max(self.seconds, now)
        values = event.values
        for step, loss in losses_of(event):
            if step > self._loss_step:  # all ranks report the same loss
                self.loss.steps.append(step)
                self.loss.values.append(loss)
                self._loss_step = step
        match event.kind:
            case "started":
                self._member(event).marked = now
            case "ticks":
                self._add_ticks(event, now)
            case "usage":
                self._member(event).usage.append((now, values))
            case "memory":
                self._member(event).memory = values
            case "eval":
                for name, value in values.items():
                    stretch = self.evals.setdefault(name, StepSeries())
                    stretch.cut(event.step - 1)
                    stretch.steps.append(event.step)
                    stretch.values.append(number(value))
            case "log":
                for name, value in values.items():
                    self.logged.setdefault(name, StepSeries()).put(event.step, number(value))
            case "resumed":
                self._roll_back_to(values["step"])
            case "restarted":
                self._roll_back_to(values["from_step"])
                self.last, self.failure = "", None
            case "failed":
                self.last, self.failure = "failed", event
            case "stopped":
                self.last = "stopped"
            case "finished":
                self.last = "finished"
        if (text := describe(event)) is not None:
            who = format_members(event.role, [event.member])
            self.marks.append(Mark(now, event.step, event.kind, who, text))

    def outcome(self, writer: int | None) -> Outcome:
        """Return the state of the run.

        ``writer`` is the pid of the launcher that holds the run folder, or None if no launcher does. A run is "lost" if
        its launcher exited without recording how the run ended.
        """
        if writer is not None and self.last != "finished":
            return "going"
        return self.last or "lost"

    def _member(self, event: Event) -> Member:
        return self.members.setdefault((event.role, event.member), Member())

    def _add_ticks(self, event: Event, now: float) -> None:
        values, member = event.values, self._member(event)
        seconds = {name: max(0.0, values.get(key) or 0.0) for name, key in SHARES.items()}
        begin = min(now, max(member.marked, now - sum(seconds.values())))  # any gap was spent evaluating or saving
        steps = values["last"] - values["first"] + 1
        member.ticks.append(Tick(begin, now, seconds, values.get("bytes_sent") or 0, steps))
        for group, num_bytes in values.get("sent", {}).items():
            member.sent[group] = member.sent.get(group, 0) + num_bytes
        member.marked = now
        self._tick_step = max(self._tick_step, values["last"])

    def _roll_back_to(self, step: int) -> None:
        if (undone := self.loss.cut(step)).steps:
            self.undone.append(undone)
        for stretch in (*self.evals.values(), *self.logged.values()):
            stretch.cut(step)
        self._loss_step = self._tick_step = step


def describe(event: Event) -> str | None:
    """Return the text for the event table, or None if the event does not belong there."""
    values = event.values
    match event.kind:
        case "started":
            return f"pid {values.get('pid', '?')}"
        case "eval":
            return ", ".join(f"{name} {format_metric(number(value))}" for name, value in values.items())
        case "saved":
            return f"{format_bytes(values['bytes'])} in {format_seconds(values['seconds'])}: {values['path']}"
        case "equivalence":
            return f"{values['text']}: {values['detail']}"
        case "resumed":
            by = f", saved by {values['pattern']} with {values['world']} workers" if "pattern" in values else ""
            return f"from {values['path']}{by}"
        case "restarted":
            return f"attempt {values['attempt']}, from step {values['from_step']}: {values.get('reason', '')}".rstrip(
                ": "
            )
        case "recovered":
            return f"{format_seconds(values['seconds'])} after the failure"
        case "resized":
            return format_resize(values)
        case "open":
            return f"accepting up to {values['most']} workers at {values['address']}"
        case "joined":
            return f"worker {values['member']} joined from {values['host']}"
        case "left":
            return f"process {values['member']}: {values['cause']}"
        case "back":
            return "restarted, and is receiving its state from the others"
        case "view":
            return format_view(values)
        case "failed":
            return str(values["cause"])
        case "warning" | "site" | "fault":
            return str(values["text"])
        case "stopped":
            return str(values["reason"])
        case "finished":
            return f"after {format_seconds(values['seconds'])}"
    return None


# -- series for charts ----------------------------------------------------------------------------------------------


def downsample(xs: list[float], ys: list[float], buckets: int) -> tuple[list[float], list[float]]:
    """Thin out a series for plotting, while keeping its spikes and gaps visible.

    The x range is divided into ``buckets`` equal intervals. Each interval keeps its minimum, its maximum and at most
    one non-finite point. The first and last points are always kept.
    """
    if len(xs) <= 3 * buckets:
        return list(xs), list(ys)
    low, width = xs[0], (xs[-1] - xs[0]) / buckets or 1.0
    kept = {0, len(xs) - 1}
    best: dict[int, list[int]] = {}
    for i, (x, y) in enumerate(zip(xs, ys)):
        b = min(buckets - 1, int((x - low) / width))
        if not math.isfinite(y):
            best.setdefault(b, [-1, -1, -1])[2] = i
            continue
        found = best.setdefault(b, [-1, -1, -1])
        if found[0] < 0 or y < ys[found[0]]:
            found[0] = i
        if found[1] < 0 or y > ys[found[1]]:
            found[1] = i
    for found in best.values():
        kept.update(i for i in found if i >= 0)
    order = sorted(kept)
    return [xs[i] for i in order], [ys[i] for i in order]


def means(xs: list[float], ys: list[float], buckets: int) -> tuple[list[float], list[float]]:
    """Smooth a series by averaging consecutive points into at most ``buckets`` points. Non-finite y are ignored."""
    per = math.ceil(len(xs) / buckets)
    out_x: list[float] = []
    out_y: list[float] = []
    for start in range(0, len(xs), per):
        finite = [y for y in ys[start : start + per] if math.isfinite(y)]
        piece = xs[start : start + per]
        out_x.append((piece[0] + piece[-1]) / 2)
        out_y.append(sum(finite) / len(finite) if finite else math.nan)
    return out_x, out_y


def spread(amounts: Iterable[tuple[float, float, float]], seconds: float, buckets: int) -> list[float]:
    """Return a histogram over time, with ``buckets`` equal bins from 0 to ``seconds``.

    Each item of ``amounts`` is (begin, end, amount). The amount is spread evenly over the time from begin to end.
    """
    out = [0.0] * buckets
    width = seconds / buckets if seconds > 0 else 1.0
    for begin, end, amount in amounts:
        first = min(buckets - 1, max(0, int(begin / width)))
        last = min(buckets - 1, max(first, int(end / width)))
        if first == last or end <= begin:
            out[last] += amount
            continue
        for b in range(first, last + 1):
            lo = begin if b == first else b * width
            hi = end if b == last else (b + 1) * width
            out[b] += amount * (hi - lo) / (end - begin)
    return out
