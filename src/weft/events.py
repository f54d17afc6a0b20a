"""The event log: one versioned struct for all roles, stored as one JSON line per event in events.jsonl.

Each kind of event has a type below that defines its ``values``. For example, ``EndedEarlyPayload`` defines the kind
"ended_early". Payloads are not validated when a log is read, because old logs lack newer keys, and a custom pattern may
emit kinds of its own. Readers ignore the kinds that they do not know.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import math
import mmap
import os
import re
import time
from collections.abc import Iterable, Iterator
from io import FileIO
from pathlib import Path
from typing import Any, NotRequired, TypedDict, TypeVar, cast

import msgspec

from weft.storage.bounded_json import decode_json, read_json_lines

VERSION = 1
#: The role of a stored event that combines those of a large run's workers, except for worker 0 and the leader.
GROUP = "workers"
#: The values of a "ticks" event that add up.
TICK_SUMS = (
    "examples",
    "compute_s",
    "exchange_s",
    "wait_s",
    "skew_s",
    "hidden_s",
    "data_s",
    "bytes_sent",
    "bytes_between",
    "messages",
)


class Event(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One entry of the event log.

    Attributes:
        time: Seconds since the Unix epoch.
        member: The process that sent the event. The driver and ``GROUP`` are -1.
        step: The number of updates applied so far.
    """

    kind: str
    time: float = msgspec.field(default_factory=time.time)
    role: str = "worker"
    member: int = -1
    step: int = 0
    values: dict[str, Any] = msgspec.field(default_factory=dict)
    v: int = VERSION


Losses = list[float | None]  # one per step, with None for a non-finite loss
Counts = dict[str, float]
MetricValues = dict[str, float | None]

EvalPayload = MetricValues  # the validation metrics, including "loss"
LogPayload = MetricValues  # the values that a script has logged
CollectivePayload = dict[str, str]  # each group's all-reduce algorithms: "collective", "collective of island"


# -- Before training


class PlanPayload(TypedDict):
    """A launch begins. The full plan is in plan.json."""

    text: str
    is_attached: NotRequired[bool]  # only for a script


class MeasuredPayload(TypedDict):
    """The speed of the links. The keys are those of ``weft.config.Measurements``, and ``ways``."""

    world: int
    carrier: str  # the transport
    latency_s: float
    bytes_per_s: float  # per worker, with all links busy
    compress: str
    why: str
    neighbours: Any
    pipeline: Any
    ways: NotRequired[list[Any]]  # with ``compress=auto``: each candidate's traffic and compute per exchange


class AdvicePayload(TypedDict):
    """A way to finish sooner, such as another pattern."""

    text: str


class TryingPayload(TypedDict):
    """A progress message."""

    text: str


class EquivalencePayload(TypedDict):
    """The result of the equivalence check."""

    text: str
    detail: str
    tolerance: float
    update_tolerance: float
    by_shares: bool
    agrees_by_shares: bool
    is_divided: NotRequired[bool]
    about_loss: NotRequired[str]
    not_compared: NotRequired[list[str]]
    steps: list[Any]  # the fields of each ``StepComparison``


# -- Training


class StartedPayload(TypedDict):
    """A process has started, at the event's step."""

    pid: int


class TicksPayload(TypedDict):
    """One process's steps since its previous "ticks" event.

    A process that knows only its local loss sends ``own_loss`` and ``own_weight`` instead of ``loss``. It sends neither
    if another process reports the loss. An unmodified script reports an averaging round between two steps with
    ``first = last + 1``.

    An event of ``GROUP`` has the sums over its workers, and no losses or examples.
    """

    first: int
    last: int
    workers: NotRequired[int]  # the size of ``GROUP``
    steps: NotRequired[float]  # the sum of its workers' steps
    loss: NotRequired[Losses]  # of the global batch
    loss_steps: NotRequired[list[int]]  # the steps of those losses, if the log has merged events (also "loss" events)
    own_loss: NotRequired[Losses]
    own_weight: NotRequired[list[float]]
    own_logged: NotRequired[list[Any]]  # (step, sums of ``Task.log``), which the launcher moves to a "logged" event
    #: The first parameter group's learning rate in the last n steps, as (n, rates). A constant rate is listed once, and
    #: an unknown one is None. Only the leading process sends it.
    lr: NotRequired[tuple[int, list[float | None]]]
    #: The distinct rates in step ``last``, as (first group, rate). Some optimizers have a group for every parameter.
    group_lrs: NotRequired[list[tuple[int, float | None]]]
    examples: float  # of all ranks
    compute_s: float
    exchange_s: float
    wait_s: float
    skew_s: float  # the part of wait_s spent waiting for slower ranks to compute
    hidden_s: float  # additional exchange time that overlapped with backward
    data_s: float
    bytes_sent: float
    bytes_between: NotRequired[float]  # the part of bytes_sent used by evaluations and checkpoints
    messages: float
    sent: NotRequired[Counts]  # bytes by group, for a process in several groups
    staleness: NotRequired[Counts]  # the aggregated gradients by their age in updates
    #: The "examples" of this worker, with their "tokens", their "flops", and the "peak_s" that those would take at its
    #: GPU's peak. "examples_with_tokens" and so on are those for which an amount is known. Of the workers that share a
    #: batch, only the first counts it. Private runs, sites and scripts count nothing.
    work: NotRequired[Counts]
    #: Under ``--pattern auto``, the examples that this worker loaded, and their tensors' elements. It is not logged.
    inputs: NotRequired[tuple[int, int]]


class LossPayload(TypedDict):
    """The global batch's losses, which the launcher computes from the local losses of all ranks."""

    first: int
    last: int
    loss: Losses


class LoggedPayload(TypedDict):
    """The values of ``Task.log``, which the launcher averages over each global batch."""

    series: dict[str, list[tuple[int, float | None]]]  # (step, mean) by name, with None for a non-finite mean


class TotalsPayload(TypedDict):
    """What a resume needs from all earlier events. Observers do not receive this event."""

    seconds: float  # the active time of all launches
    losses: list[Any]  # the latest (step, loss) pairs
    findings: NotRequired[list[Any]]  # (check, outcome, step, text) for each "verified" event that still counts
    trend: NotRequired[dict[str, Any]]  # the fields of ``LossTrend``
    logged: NotRequired[dict[str, Any]]  # the ``LoggedLosses`` that follow the latest checkpoint


class OtherLossesPayload(TypedDict):
    """The leader's repeated steps differ from the logged ones. The launcher judges this, and does not store it."""

    losses: list[Any]  # (step, loss) pairs


class LostStatePayload(TypedDict):
    """The run has stopped, because repeated steps had other losses. A resume compares them again."""

    logged: dict[str, Any]  # the fields of ``LoggedLosses``


class LoadersPayload(TypedDict):
    """With ``--loaders auto``, a worker has increased its number of loaders."""

    dataset: str  # "training" or "validation"
    count: int
    senders: NotRequired[str]  # as in a warning


class BalancePayload(TypedDict):
    """The local batch sizes change from the next step on."""

    shares: list[int]  # by rank
    reason: str


class UsagePayload(TypedDict):
    """A process's resource usage, sent up to once a second. ``GROUP`` has means, the highest peaks, and pid 0."""

    pid: int
    cpu_percent: float  # 100 is one core
    rss_bytes: int
    peak_rss_bytes: int
    gpu_bytes: NotRequired[int]
    peak_gpu_bytes: NotRequired[int]
    gpu_percent: NotRequired[float]


class OutliersPayload(TypedDict):
    """The workers of a large run that exceeded the median in the last interval. Observers do not receive this event.

    The measures are "work_s" (compute and data loading per step), "peak_rss_bytes" and "peak_gpu_bytes".
    """

    rows: list[Any]  # (measure, worker, value, median)


class MemoryPayload(TypedDict):
    """A process's memory in the first steps, relative to its memory before it built the model."""

    peak_bytes: int  # in a step
    held_bytes: int  # between steps


class SavedPayload(TypedDict):
    """A checkpoint was written."""

    path: str
    seconds: float
    bytes: int
    background: NotRequired[bool]  # the launcher wrote it from a snapshot


class BestPayload(TypedDict):
    """The checkpoint that --keep-best keeps. Sent after a better one is saved, and at the end."""

    metric: str
    direction: str
    step: int
    metrics: MetricValues


class CopiedPayload(TypedDict):
    """``host`` keeps a copy of the run, which ``command`` resumes there."""

    host: str
    command: str


class WarningPayload(TypedDict):
    """A warning for the user."""

    text: str
    once: NotRequired[bool]  # the launcher drops the event if it has already logged the same text
    local: NotRequired[bool]  # it concerns only the machine of the gossip peer that sends it
    senders: NotRequired[str]  # the workers of ``GROUP`` that have repeated an earlier event


class VerifiedPayload(TypedDict):
    """The outcome of one of the checks in ``weft.verification``. The launcher logs each outcome of a check once."""

    check: str
    outcome: str  # "checked", "repaired", "differed", "not_checked" or "not_restored"
    text: str


class WitnessPayload(TypedDict):
    """What a resume from the run's last checkpoint compares. ``weft.engine.checks.witness`` explains the keys."""

    step: int
    sampling: str
    numerics: str
    dtype: str
    examples: Any
    batch: Any
    loss: float | None
    draws: str
    is_full_precision: NotRequired[bool]
    total_steps: NotRequired[int]
    batch_size: NotRequired[int]
    why_no_loss: str


class ReplayingPayload(TypedDict):
    """The progress of a worker that reads its stream again up to the saved position."""

    text: str


class BatchPayload(TypedDict):
    """A fingerprint of what a worker has read. The launcher compares it with the others', and does not log it."""

    part: int  # the number of the worker's local batch
    count: NotRequired[int]  # the steps since the process started
    sampled: NotRequired[int]  # the global batches that a task's sampler has yielded
    digest: NotRequired[str | int]  # of its first micro-batch, or of those global batches
    position: NotRequired[list[int]]  # for an undivided stream, the epoch and the examples before the global batch
    sample: NotRequired[list[Any]]  # the fields of that batch's ``Sample``


class BadStepPayload(TypedDict):
    """The loss, a gradient or the update of a step was non-finite on these ranks."""

    step: int
    ranks: list[int]


class TrackerPayload(TypedDict):
    """A tracker's message. It is displayed but not stored."""

    text: str


# -- Federated learning


class ClientsPayload(TypedDict):
    """The metrics of each client at an evaluation."""

    clients: list[int]
    metrics: Any  # with the server's model
    personal: Any  # with the client's personalized model
    worst: NotRequired[str]  # a sentence that says which clients the "worst_" metrics average, or ""


class RoundsPayload(TypedDict):
    """The totals of all rounds so far, sent at an evaluation."""

    rounds: int
    reported: int  # client updates
    dropped: Counts  # by reason
    received: float  # bytes of all clients
    sent: float
    staleness: float  # in server steps
    hours: float  # of the virtual clock
    times: list[float]  # 101 quantiles of the clients' participation counts, relative to the mean
    examples: list[float]  # likewise for their dataset sizes


class PrivacyPayload(TypedDict):
    """The differential privacy spent so far."""

    round: int  # counting repeated ones
    epsilon: float
    budget: float  # the limit on epsilon
    delta: float
    text: str  # the guarantee


class SitePayload(TypedDict):
    """A message from `weft serve` about a site that connects or leaves."""

    text: str
    address: NotRequired[str]  # only in the first message


class SitesPayload(TypedDict):
    """The names of the sites that are connected, and of those that the server is waiting for."""

    connected: list[str]
    waiting: list[str]


class ParticipationPayload(TypedDict):
    """The number of each site's updates that were used, sent at an evaluation."""

    updates: Counts


# -- Gossip


class MixedPayload(TypedDict):
    """Sent by each peer when all peers average their models."""

    at: int  # the step
    digest: str  # of the average
    taken: list[Any]  # each contributor's number, exchanges and total weight since the previous average


class AgreedPayload(TypedDict):
    """Sent once when all peers average their models."""

    at: int
    peers: int
    digest: str
    distance: float | None  # of the peers from the average, relative to its norm


class RosterPayload(TypedDict):
    """The peers that a machine can reach, directly or through others. Its launcher does not log this event."""

    peers: list[Any]  # (number, host, port)
    join_at: list[str]  # where the other machines that have joined admit peers
    step: int  # of the most advanced one
    saves: bool  # whether this machine writes checkpoints


class PicturePayload(TypedDict):
    """The task's picture of a model."""

    png: str


# -- Membership and recovery


class OpenPayload(TypedDict):
    """Up to ``most`` workers may join at ``address``, using the ``key`` file if there is one."""

    address: str
    most: int
    key: str


class JoinedPayload(TypedDict):
    """A worker joined the running job."""

    member: int
    host: str


class QuorumPayload(TypedDict):
    """Training waits while ``present < needed`` (--min-workers)."""

    present: int
    needed: int


class LeftPayload(TypedDict):
    """Training continues without a process."""

    member: int
    role: NotRequired[str]
    cause: str


class BackPayload(TypedDict):
    """A replacement for a lost process is up and needs copies of the state."""


class ViewPayload(TypedDict):
    """The membership has changed, and process ``lead`` now reports the run's progress."""

    lead: int
    members: NotRequired[list[int]]  # gossip: all peers
    new: NotRequired[list[int]]  # gossip: the peers that have joined
    is_last: NotRequired[bool]  # gossip: these peers only save the last model, and take no step
    epoch: NotRequired[int]  # ps: the number of the election
    chains: NotRequired[list[Any]]  # ps: the servers that hold each shard
    gone: NotRequired[list[int]]  # ps: the lost servers


class ResizedPayload(TypedDict):
    """The run continues with another world size."""

    workers: int
    before: int
    reason: str
    notes: list[str]  # on any state that is dropped


class SwitchingPayload(TypedDict):
    """The workers answer the launcher's request for a switch. The launcher does not log this event."""

    refusal: str  # why they continue, or "" if they have saved and will exit
    why_same_layout: str  # why only the batch sizes or the stages may change, or ""
    is_unasked: NotRequired[bool]  # a worker announces that it would refuse


class SwitchedPayload(TypedDict):
    """``--pattern auto`` continues with another layout, other local batch sizes or other stages."""

    step: int
    to: str
    reason: str
    step_s_before: float  # 0 if no step was measured
    predicted_step_s: float
    workers: int


class FaultPayload(TypedDict):
    """`weft chaos` sent a signal to a process. Observers do not receive this event."""

    text: str


class FailedPayload(TypedDict):
    """A process failed. A "restarted" event may follow."""

    cause: str
    traceback: str


class RestartedPayload(TypedDict):
    """Training rolls back to ``from_step`` after a failure."""

    attempt: int
    from_step: int
    lost_steps: int
    reason: str


class ResumedPayload(TypedDict):
    """Training continues from a checkpoint, which ``pattern`` saved with ``world`` workers."""

    path: str
    step: int
    pattern: str
    world: int
    changes: NotRequired[list[str]]  # what the user has changed for this resume


class RecoveredPayload(TypedDict):
    """The time from detecting a failure until the first step after the restart."""

    seconds: float


# -- The end of a run


class EndedEarlyPayload(TypedDict):
    """--stop-early or the privacy budget ends the run at this step."""

    reason: str


class StoppedPayload(TypedDict):
    """The run stops before its last step, and can be resumed."""

    reason: str


class FinishedPayload(TypedDict):
    """The run has finished."""

    metrics: MetricValues
    seconds: float
    collapse: NotRequired[str]  # how the training loss has lost its progress, or ""
    rise: NotRequired[str]  # how it has risen, whether or not that is a collapse, or ""


# -- Reading and writing

Payload = TypeVar("Payload")


@functools.cache
def kind_of(name: str) -> str:
    """Return the kind of event whose payload type is called ``name``."""
    return re.sub(r"\B(?=[A-Z])", "_", name.removesuffix("Payload")).lower()


def payload_of(event: Event, payload: type[Payload]) -> Payload | None:
    """Return the event's values with the static type ``payload``, or None if the event is of another kind."""
    return cast(Payload, event.values) if event.kind == kind_of(payload.__name__) else None


def number(value: float | None) -> float:
    """Convert None back to NaN. JSON has no NaN, so msgspec writes it as null."""
    return math.nan if value is None else value


class EventLog:
    """An unbuffered, append-only event file. A crash can damage only its last line."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a+b", buffering=0)
        truncate_partial_line(self._file)

    def write(self, event: Event) -> None:
        """Append ``event``. If the disk is full, remove the partial line and raise OSError."""
        line = msgspec.json.encode(event) + b"\n"
        written = self._file.write(line) or 0
        if written < len(line):
            self._file.truncate(self._file.seek(0, os.SEEK_END) - written)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    @property
    def nbytes(self) -> int:
        return self._file.tell()

    def close(self) -> None:
        self._file.close()


def truncate_partial_line(file: FileIO) -> None:
    """Truncate the incomplete last line left by a writer that was killed or ran out of disk space.

    Otherwise the next line would be appended to it, and both would be lost.
    """
    end = file.seek(0, os.SEEK_END)
    start = end
    while start > 0:
        begin = max(0, start - (1 << 16))
        file.seek(begin)
        newline = (file.read(start - begin) or b"").rfind(b"\n")
        if newline >= 0:
            start = begin + newline + 1
            break
        start = begin
    if start < end:
        file.truncate(start)


def read_events(path: Path) -> Iterator[Event]:
    """Yield the events in order. Skip an incomplete last line, whose writer was killed or is still writing."""
    return read_json_lines(path, Event)


def read_recent_events(path: Path) -> Iterable[Event]:
    """Return the events from the last "totals" event on, or all of them if there is none."""
    with (
        contextlib.suppress(OSError, ValueError, msgspec.DecodeError),  # read_events names a damaged line
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        start = data.rfind(b'\n{"kind":"totals"')
        if start > 0:
            return [decode_json(line, Event) for line in data[start:].split(b"\n")[1:-1]]
    return read_events(path)


def steps_of(ticks: Event) -> float:
    """Return the number of steps that the amounts of a "ticks" event belong to."""
    values = cast(TicksPayload, ticks.values)
    return values.get("steps", values["last"] - values["first"] + 1)


def per_worker(ticks: Event) -> Event:
    """Return a "ticks" event of ``GROUP`` with means instead of sums, and any other one unchanged."""
    if ticks.role != GROUP:
        return ticks
    values = dict(ticks.values)
    for key in (*TICK_SUMS, "steps"):
        values[key] /= values["workers"]
    values["sent"] = {group: sent / values["workers"] for group, sent in values.get("sent", {}).items()}
    return msgspec.structs.replace(ticks, values=values)


def losses_of(event: Event) -> Iterator[tuple[int, float]]:
    """Yield (step, global batch loss) for each step in ``event``. Several processes may report the same step."""
    if event.kind in ("ticks", "loss"):
        steps = event.values.get("loss_steps") or itertools.count(event.values["first"])
        for step, loss in zip(steps, event.values.get("loss", ())):
            yield step, number(loss)


def logged_values_of(event: Event) -> Iterator[tuple[str, int, float]]:
    """Yield (name, step, mean) for each value of ``Task.log`` in ``event``."""
    if event.kind == "logged" and event.role == "driver":
        for name, points in event.values["series"].items():
            for step, mean in points:
                yield name, step, number(mean)


def learning_rates_of(event: Event) -> Iterator[tuple[int, float]]:
    """Yield (step, learning rate of the first parameter group) for each step whose rate ``event`` reports."""
    if event.kind == "ticks" and "lr" in event.values:
        count, rates = event.values["lr"]
        end = event.values["last"] + 1
        for step, rate in zip(range(end - count, end), itertools.cycle(rates)):
            if rate is not None:
                yield step, rate


class LossAggregator:
    """Combines the local losses that the ranks report into the mean loss of each global batch."""

    def __init__(self, members: int) -> None:
        self.members = members
        self._open: dict[int, list[float]] = {}  # by step: weighted sum, total weight, number of ranks

    def add(self, tick: Event) -> Event | None:
        """Record one rank's local losses from a "ticks" event.

        Return a "loss" event for the steps that all ranks have now reported, or None if there are no such steps. Each
        rank must report its steps in order.
        """
        values = tick.values
        done: list[float | None] = []
        last = 0
        for step, loss, weight in zip(
            range(values["first"], values["last"] + 1), values["own_loss"], values["own_weight"], strict=True
        ):
            entry = self._open.setdefault(step, [0.0, 0.0, 0])
            entry[0] += weight * number(loss) if weight else 0.0
            entry[1] += weight
            entry[2] += 1
            if entry[2] >= self.members:
                del self._open[step]
                mean = entry[0] / entry[1] if entry[1] else math.nan
                if step > last + 1:  # a lost rank never reported the steps in between
                    done = []
                done.append(mean if math.isfinite(mean) else None)
                last = step
        if not done:
            return None
        return Event(
            kind="loss", role="driver", step=last, values={"first": last - len(done) + 1, "last": last, "loss": done}
        )
