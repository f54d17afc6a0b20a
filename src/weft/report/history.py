"""The data for a run's HTML report, collected in one pass over its events.

Times count only while the run is active, so the time between stopping a run and resuming it is left out.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from weft.events import GROUP, Event, logged_values_of, number, per_worker, steps_of
from weft.report.formatting import format_members, format_metrics, format_resize, format_switch, format_view
from weft.report.run_state import MemberKey, MemberTotals, RunState, activity_seconds
from weft.task_support.logged_values import PREFIX
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.name_lists import counted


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
    steps: float


@dataclass
class Member(MemberTotals):
    """The totals and the individual reports of one process, or of the mean worker of ``GROUP``."""

    ticks: list[Tick] = field(default_factory=list)
    usage: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    sent: Counter[str] = field(default_factory=Counter)  # bytes by group, if the process is in several groups
    memory: dict[str, Any] = field(default_factory=dict)  # the newest "memory" event
    reported_s: float = 0.0  # the end of its last reported interval

    def peak(self, key: str) -> float:
        """Return the maximum of ``key`` over the "usage" events, or 0 if none has it."""
        return max((float(values.get(key, 0)) for _, values in self.usage), default=0.0)


Members = dict[MemberKey, Member]


@dataclass
class Outlier:
    """The intervals in which one of a worker's measures exceeded the median of all workers."""

    first_step: int
    last_step: int = 0
    intervals: int = 0
    excess: float = 0.0
    highest: float = 0.0
    median: float = 0.0  # in the interval with the highest value

    def add(self, step: int, value: float, median: float) -> None:
        self.last_step = step
        self.intervals += 1
        self.excess += value - median
        if value > self.highest:
            self.highest = value
            self.median = median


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
        self.steps[place] = [step]
        self.values[place] = [value]

    def pop_after(self, step: int) -> StepSeries:
        """Remove and return the values after ``step``."""
        kept = bisect.bisect_right(self.steps, step)
        rest = StepSeries(self.steps[kept:], self.values[kept:])
        del self.steps[kept:], self.values[kept:]
        return rest


class History(RunState):
    """The state of a run, with its complete time series and its notable events."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        super().__init__()
        self.loss = StepSeries()  # training loss by step
        self.undone: list[StepSeries] = []  # the losses of steps that a restart or resume rolled back
        self.evals: dict[str, StepSeries] = {}  # by metric
        self.logged: dict[str, StepSeries] = {}  # the values of a script's run.log or of Task.log, by name
        self.members = defaultdict[MemberKey, Member](Member)
        self.outliers = defaultdict[str, dict[int, Outlier]](dict)  # by measure and worker
        self.marks: list[Mark] = []
        self.started_at: float | None = None  # wall-clock time
        self.launches = 0
        for event in events:
            self.add(event)

    def add(self, event: Event) -> None:
        super().add(event)
        if self.started_at is None:
            self.started_at = event.time
        self._extend_series(event)
        self._add_mark(event)

    def _extend_series(self, event: Event) -> None:
        values = event.values
        sender = (event.role, event.member)
        match event.kind:
            case "plan":
                self.launches += 1
            case "started":
                self.members[sender].reported_s = self.event_s
            case "ticks":
                self._add_ticks(self.members[sender], per_worker(event))
            case "outliers" if event.role == GROUP:
                for measure, member, value, median in values["rows"]:
                    self.outliers[measure].setdefault(member, Outlier(event.step)).add(event.step, value, median)
            case "usage":
                self.members[sender].usage.append((self.event_s, values))
            case "memory":
                self.members[sender].memory = values
            case "eval":
                for name, value in values.items():
                    series = self.evals.setdefault(name, StepSeries())
                    series.pop_after(event.step)  # a newly elected server may be behind the lost one
                    series.put(event.step, number(value))
            case "log":
                for name, value in values.items():
                    self.logged.setdefault(name, StepSeries()).put(event.step, number(value))
            case "logged":
                for name, step, mean in logged_values_of(event):
                    self.logged.setdefault(PREFIX + name, StepSeries()).put(step, mean)

    def _add_mark(self, event: Event) -> None:
        """Add a row to the event table, if the event belongs there."""
        text = describe(event)
        if text is not None:
            mark = Mark(
                time=self.event_s,
                step=event.step,
                kind=event.kind,
                who=event.values["senders"] if event.role == GROUP else format_members(event.role, [event.member]),
                text=text,
            )
            self.marks.append(mark)

    def _add_loss(self, step: int, loss: float) -> None:
        self.loss.steps.append(step)
        self.loss.values.append(loss)

    def _add_ticks(self, member: Member, event: Event) -> None:
        values = event.values
        seconds = activity_seconds(event)
        end = self.event_s
        begin = max(member.reported_s, end - sum(seconds.values()))  # any gap was spent evaluating or saving
        tick = Tick(
            begin=min(begin, end),
            end=end,
            seconds=seconds,
            num_bytes=values.get("bytes_sent") or 0,
            steps=steps_of(event),
        )
        member.add(event)
        member.ticks.append(tick)
        member.sent.update(values.get("sent"))
        member.reported_s = end

    def rewind(self, step: int) -> None:
        super().rewind(step)
        undone = self.loss.pop_after(step)
        if undone.steps:
            self.undone.append(undone)
        for series in (*self.evals.values(), *self.logged.values()):
            series.pop_after(step)

    @property
    def completed_step(self) -> int:
        """The last step whose loss is known. A script reports no losses, so its furthest step counts."""
        return self.loss_step if self.loss.steps else self.step

    @property
    def failure(self) -> Event | None:
        """The failure that ended the run."""
        return self.failures[-1] if self.failures else None

    def outcome(self, writer: int | None) -> str:
        """Return "finished", "failed", "stopped", "going" or "lost".

        ``writer`` is the pid of the launcher that holds the run folder, or None if no launcher does. A run is "lost" if
        its launcher exited without recording how the run ended.
        """
        if writer is not None and self.status != "finished":
            return "going"
        return self.status or "lost"


def describe(event: Event) -> str | None:
    """Return the text for the event table, or None if the event does not belong there."""
    values = event.values
    match event.kind:
        case "started":
            return f"pid {values.get('pid', '?')}"
        case "eval":
            return format_metrics(values, ", ")
        case "saved":
            return f"{format_bytes(values['bytes'])} in {format_seconds(values['seconds'])}: {values['path']}"
        case "equivalence":
            return f"{values['text']}: {values['detail']}"
        case "failed":
            return str(values["cause"])
        case "warning" | "site" | "fault":
            return str(values["text"])
        case "stopped":
            return str(values["reason"])
        case "finished":
            return f"after {format_seconds(values['seconds'])}"
    return _describe_membership(event)


def _describe_membership(event: Event) -> str | None:
    """Return the text for an event about recovery or membership, or None for any other event."""
    values = event.values
    match event.kind:
        case "resumed":
            by = ""
            if "pattern" in values:
                by = f", saved by {values['pattern']} with {counted(values['world'], 'worker')}"
            return " · ".join([f"from {values['path']}{by}", *values.get("changes", ())])
        case "restarted":
            return f"attempt {values['attempt']}, from step {values['from_step']}: {values.get('reason', '')}".rstrip(
                ": "
            )
        case "recovered":
            return f"{format_seconds(values['seconds'])} after the failure"
        case "resized":
            return format_resize(values)
        case "switched":
            return format_switch(values)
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
    return None


# -- series for charts ----------------------------------------------------------------------------------------------


def downsample(xs: Sequence[float], ys: Sequence[float], buckets: int) -> tuple[list[float], list[float]]:
    """Thin out a series for plotting, while keeping its spikes and gaps visible.

    The x range is divided into ``buckets`` equal intervals. Each interval keeps its minimum, its maximum and at most
    one non-finite point. The first and last points are always kept.
    """
    if len(xs) <= 3 * buckets:
        return list(xs), list(ys)
    width = (xs[-1] - xs[0]) / buckets or 1.0
    finite = defaultdict[int, list[int]](list)  # indices by interval
    non_finite = {}  # one index by interval
    for i, x in enumerate(xs):
        bucket = min(buckets - 1, int((x - xs[0]) / width))
        if math.isfinite(ys[i]):
            finite[bucket].append(i)
        else:
            non_finite[bucket] = i
    kept = {0, len(xs) - 1, *non_finite.values()}
    for indices in finite.values():
        kept.add(min(indices, key=ys.__getitem__))
        kept.add(max(indices, key=ys.__getitem__))
    order = sorted(kept)
    return [xs[i] for i in order], [ys[i] for i in order]


def means(xs: Sequence[float], ys: Sequence[float], buckets: int) -> tuple[list[float], list[float]]:
    """Smooth a series by averaging consecutive points into at most ``buckets`` points. Non-finite y are ignored."""
    size = math.ceil(len(xs) / buckets)
    out_x: list[float] = []
    out_y: list[float] = []
    for start in range(0, len(xs), size):
        finite = [y for y in ys[start : start + size] if math.isfinite(y)]
        piece = xs[start : start + size]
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
