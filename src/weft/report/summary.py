"""Running totals of a run's events, shared by the live view and the closing summary.

The loss curve is downsampled as it grows, so a long run does not need memory for every step.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from weft.events import Event, losses_of

#: The standard keys of a result, in display order. Any other key is one of the task's metrics.
RESULT_KEYS = (
    "loss",
    "train_loss",
    "steps",
    "seconds",
    "examples_per_s",
    "bytes_sent",
    "world",
    "run_dir",
    "bottleneck",
    "notes",
    "equivalence",
    "resumed_at",
    "whole_seconds",
    "best_step",
    "best_metrics",
    "ended_early",
)

#: The activities that a process's time is divided into, with the key of each in a "ticks" event.
SHARES = {"compute": "compute_s", "communication": "exchange_s", "waiting": "wait_s", "data": "data_s"}
WARMED_UP = 4  # with this many ticks or more, the first one is excluded from the throughput
#: Decay per step of the smoothed loss, which averages over about 50 steps.
SMOOTHING = 0.98


def number(value: float | None) -> float:
    """Convert None back to NaN. JSON has no NaN, so msgspec writes it as null."""
    return math.nan if value is None else value


class Curve:
    """A downsampled series that uses bounded memory, however many values are added.

    Consecutive values are averaged into at most ``max_points`` bins. When all bins are full, they are merged in pairs.
    """

    def __init__(self, max_points: int = 512) -> None:
        if max_points < 2 or max_points % 2:
            raise ValueError(
                f"max_points={max_points} is invalid. Bins merge in pairs, so use an even number of 2 or more."
            )
        self.max_points = max_points
        self.stretch = 1
        self._means: list[float] = []
        self._sum, self._count = 0.0, 0  # the incomplete last bin

    def add(self, value: float) -> None:
        self._sum += value
        self._count += 1
        if self._count == self.stretch:
            self._means.append(self._sum / self._count)
            self._sum, self._count = 0.0, 0
            if len(self._means) == self.max_points:
                pairs = zip(self._means[::2], self._means[1::2], strict=True)
                self._means = [(a + b) / 2 for a, b in pairs]
                self.stretch *= 2

    def truncate(self, length: int) -> None:
        """Discard everything after the first ``length`` values.

        If the cut falls inside a bin, that bin keeps its old mean, because the individual values are no longer known.
        """
        full, rest = divmod(length, self.stretch)
        if full < len(self._means):
            self._sum, self._count = self._means[full] * rest, rest
            del self._means[full:]
        elif full == len(self._means) and rest < self._count:
            self._sum, self._count = self._sum / self._count * rest, rest

    @property
    def points(self) -> list[float]:
        return [*self._means, self._sum / self._count] if self._count else list(self._means)


@dataclass
class MemberTotals:
    """The total steps, time and bytes sent of one process. Steps that are repeated after a restart count again."""

    steps: int = 0
    seconds: dict[str, float] = field(default_factory=lambda: dict.fromkeys(SHARES, 0.0))
    bytes_sent: int = 0

    @property
    def shares(self) -> dict[str, float]:
        return shares_of([self])

    @property
    def bytes_per_step(self) -> float:
        return self.bytes_sent / self.steps if self.steps else 0.0


def shares_of(members: Iterable[MemberTotals]) -> dict[str, float]:
    """Return each activity's fraction of the processes' total time, or zeros if no time was recorded."""
    totals = list(members)
    sums = {name: sum(m.seconds[name] for m in totals) for name in SHARES}
    whole = sum(sums.values())
    return {name: s / whole if whole else 0.0 for name, s in sums.items()}


class ThroughputMeter:
    """A meter for the throughput of all workers, in examples per second of wall time.

    Add events in order. The time includes evaluations and checkpoints. The first progress report is excluded as warmup,
    except in very short runs. Several processes may report the same examples, so only one process is counted. That is
    the current leader if there is one, and otherwise the first process to report.
    """

    def __init__(self) -> None:
        self._reporter: int | None = None
        self._started: dict[int, float] = {}
        self.reset()

    def reset(self) -> None:
        self._ticks, self._examples, self._last = 0, 0.0, 0.0
        self._first = (0.0, 0.0)  # the end time and examples of the first tick

    def add(self, event: Event) -> None:
        if event.kind == "started":
            self._started[event.member] = event.time
            if event.member == self._reporter:
                self.reset()
        elif event.kind == "view":
            self._reporter = event.values["lead"]
        elif event.kind in ("restarted", "resized", "resumed"):  # another process may lead now
            self._reporter = None
            self.reset()
        elif event.kind == "ticks" and (examples := event.values.get("examples")):
            if self._reporter is None:
                self._reporter = event.member
            if event.member == self._reporter:
                self._examples += examples
                self._last = event.time
                self._first = self._first if self._ticks else (event.time, examples)
                self._ticks += 1

    @property
    def examples_per_s(self) -> float:
        """The throughput, or 0 until it can be measured."""
        begin, before = self._first
        if self._ticks < WARMED_UP and self._reporter in self._started:
            begin, before = self._started[self._reporter], 0.0
        return (self._examples - before) / (self._last - begin) if self._last > begin else 0.0


class Summary:
    """Running statistics of a run, such as its step, loss and throughput, computed from its events.

    Add events in order. Unknown kinds are ignored. All ranks report the same global loss, so each step's loss is taken
    from the first rank that reports it.
    """

    def __init__(self) -> None:
        self.first_step = 0  # 0, or the step at which the run was resumed
        self.step = 0
        self.curve = Curve()  # training loss from first_step on
        self.members: dict[tuple[str, int], MemberTotals] = {}  # by (role, member)
        self.started: set[tuple[str, int]] = set()
        self.evals: list[tuple[int, dict[str, float]]] = []  # (step, metrics)
        self.memory: dict[tuple[str, int], int] = {}  # peak bytes of each process during its first steps
        self.saves: list[Event] = []
        self.agreed: Event | None = None  # the latest time that the peers averaged their models
        self.privacy: Event | None = None  # the latest report of the privacy budget spent
        self.sites: Event | None = None  # which sites are connected, and which the server is waiting for
        self.balances: list[tuple[int, list[int]]] = []  # (step, local batch sizes from that step on)
        self.restarts: list[int] = []  # the step that each restart rolled back to
        self.failures: list[Event] = []  # in the current attempt, root cause first
        self.warnings: dict[str, int] = {}  # text -> count
        self.missing_workers = 0  # training is paused until this many more have joined
        self._loss_step = 0  # the last step whose loss is known
        self._last_loss = math.nan
        self._smooth_sum, self._smooth_weight = 0.0, 0.0
        self._speed = ThroughputMeter()
        self._marks: deque[tuple[float, int]] = deque(maxlen=128)  # (time, step), for the recent step rate

    def add(self, event: Event) -> None:
        values = event.values
        self._speed.add(event)
        for step, loss in losses_of(event):
            if step > self._loss_step:
                self._add_loss(loss)
                self._loss_step = step
        match event.kind:
            case "started":
                self.started.add((event.role, event.member))
            case "ticks":
                self._add_ticks(event)
            case "memory":
                self.memory[event.role, event.member] = values["peak_bytes"]
            case "eval":
                self.evals.append((event.step, {name: number(value) for name, value in values.items()}))
            case "agreed":
                self.agreed = event
            case "privacy":
                self.privacy = event
            case "sites":
                self.sites = event
            case "quorum":
                if self.missing_workers:
                    self._marks.clear()  # the wait must not count toward the time left
                self.missing_workers = max(0, values["needed"] - values["present"])
            case "saved":
                self.saves.append(event)
            case "balance":
                self.balances.append((event.step, list(values["shares"])))
            case "resumed":
                self._roll_back_to(values["step"])
            case "restarted":
                step = values["from_step"]
                self.restarts.append(step)
                self.failures.clear()
                self.missing_workers = 0
                self._roll_back_to(step)
            case "failed":
                self.failures.append(event)
            case "warning":
                text = values["text"]
                self.warnings[text] = self.warnings.get(text, 0) + 1

    def _add_ticks(self, event: Event) -> None:
        values = event.values
        member = self.members.setdefault((event.role, event.member), MemberTotals())
        member.steps += values["last"] - values["first"] + 1
        member.bytes_sent += values.get("bytes_sent", 0)
        for name, key in SHARES.items():
            member.seconds[name] += values.get(key, 0.0)
        last = values["last"]
        if last > self.step:
            self.step = last
            self._marks.append((event.time, last))

    def _add_loss(self, loss: float) -> None:
        self._last_loss = loss
        self.curve.add(loss)
        if math.isfinite(self._last_loss):
            self._smooth_sum = SMOOTHING * self._smooth_sum + (1 - SMOOTHING) * self._last_loss
            self._smooth_weight = SMOOTHING * self._smooth_weight + (1 - SMOOTHING)

    def _roll_back_to(self, step: int) -> None:
        """Roll back to ``step``, and discard what was recorded after it."""
        if not self.members:
            self.first_step = step
        self.step = self._loss_step = step
        self.curve.truncate(max(0, step - self.first_step))
        self.evals = [e for e in self.evals if e[0] <= step]
        self.balances = [b for b in self.balances if b[0] <= step]
        self._smooth_sum = self._smooth_weight = 0.0
        self._marks.clear()
        self._speed.reset()

    @property
    def has_loss(self) -> bool:
        """False if the run withholds its training loss, as private runs do and sites may."""
        return bool(self.curve.points) or not (self.privacy or self.sites)

    @property
    def loss(self) -> float:
        """The bias-corrected exponential moving average of the loss, or the latest loss if that is non-finite."""
        if not math.isfinite(self._last_loss) or not self._smooth_weight:
            return self._last_loss
        return self._smooth_sum / self._smooth_weight

    @property
    def examples_per_s(self) -> float:
        return self._speed.examples_per_s

    @property
    def steps_per_s(self) -> float:
        """The recent number of steps per second of wall time, or 0 until two progress reports have arrived."""
        if len(self._marks) < 2:
            return 0.0
        (time0, step0), (time1, step1) = self._marks[0], self._marks[-1]
        return (step1 - step0) / (time1 - time0) if time1 > time0 else 0.0

    @property
    def shares(self) -> dict[str, float]:
        return shares_of(self.members.values())

    @property
    def bytes_sent(self) -> int:
        return sum(m.bytes_sent for m in self.members.values())
