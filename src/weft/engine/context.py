"""The interface between a pattern's training code and the process that runs it.

A role's entry function receives a ``Context`` and yields a ``SafePoint`` after each update.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.resilience.scoreboard import Scoreboard, Scores
from weft.task_support.logged_values import TaskLog
from weft.utils.manual_pages import with_page
from weft.verification import Verifier

if TYPE_CHECKING:
    import torch

    from weft.comm.endpoint import Endpoint
    from weft.comm.group_link import PeerGroup
    from weft.comm.link import Link
    from weft.comm.trace_spans import Spans
    from weft.config import Config
    from weft.data.load_balancing import Rebalancing
    from weft.engine.update import Update
    from weft.resilience.checkpoint import Part, Slice
    from weft.task import Task

#: An optional entry of ``SafePoint.parts``, which is called with the name of the save's destination. It has other
#: processes call ``Context.write_slices``, and returns all their results.
DELEGATED = "$delegated"


@dataclass(frozen=True)
class ElasticContext:
    """The part of a ``Context`` for patterns in which processes may join or leave, such as ``ps`` and ``gossip``."""

    #: For messages to single processes. ``Context.link`` is then a ``SoloLink``, unless the pattern has peer
    #: collectives.
    endpoint: Endpoint | None = None
    #: Creates the link of a group of peers that continue together.
    form_link: Callable[[PeerGroup], Link] | None = None
    is_joiner: bool = False  # started by `weft join`, and may leave on request
    is_late: bool = False  # a joiner or a replacement, so the others may have trained already
    is_on_standby: bool = False  # a joiner that saves only after it has lost the first machine
    #: Whether a stop request concerns only this machine, so that the other gossip peers continue.
    stops_alone: Callable[[], bool] = lambda: False
    #: Stores bytes for the process that replaces this one if it is killed.
    remember: Callable[[bytes], None] = lambda data: None
    remembered: bytes | None = None  # what the predecessor stored, or None without one


@dataclass
class Context:
    """Everything that a role's entry function needs to train, such as the task, the settings and the links.

    Roles read their rank, world size and seed from here, never from environment variables.
    """

    task: Task
    pattern: Pattern
    config: Config
    facts: Facts
    rank: int
    world: int
    total_steps: int
    device: torch.device
    link: Link  # connects all workers
    stop_requested: Callable[[], bool]
    groups: Mapping[str, Link] = field(default_factory=dict)  # links of this process's subgroups, by name
    run_dir: str = ""
    save_every: int = 0  # 0 saves only at the end
    snapshot_due: Callable[[], bool] = lambda: False  # whether this process asks for an adaptive save
    switch_requested: Callable[[], bool] = lambda: False  # by the launcher, under --pattern auto
    write_slices: Callable[[str, list[Slice]], list[Part]] | None = None  # see DELEGATED
    pause_at: int = 0  # the step at which to save, evaluate and stop; 0 for never
    failed_step: int = 0  # see Job.failed_step
    emit: Callable[..., None] = lambda kind, **values: None  # emits an event
    elastic: ElasticContext = ElasticContext()
    resume: Resume | None = None
    guards_restore: bool = False  # the run stops if it turns out to differ from the one that was saved
    initial_weights: Mapping[str, Any] | None = None  # the state dict of --init-from, whose tensors are still on disk
    scoreboard: Scoreboard = field(default_factory=Scoreboard)
    data: tuple[Any, Any] | None = None  # the task's datasets, if they are already loaded
    unread: dict[int, Any] = field(default_factory=dict)  # what the datasets held before they were read, by their IDs
    spans: Spans | None = None  # set if the run is traced
    # Called as watch(replica, exchange, update) with each step's reduced gradients, before they are applied.
    watch: Callable[[Any, Any, Update], None] | None = None

    @cached_property
    def verifier(self) -> Verifier:
        return Verifier(self.emit, self.guards_restore)

    def report_quorum(self, present: int, needed: int = 0) -> None:
        """Report the number of workers in an elastic run, and warn if training has to wait for more."""
        needed = max(needed, self.config.min_workers)
        if self.config.max_workers:
            self.emit("quorum", present=present, needed=needed)
        if present < needed and not self.elastic.is_joiner:
            text = f"Only {present} of the required {needed} workers are present. Waiting for others to join."
            self.emit("warning", text=with_page(text, "faults"))


@dataclass
class Resume:
    """The contents of the checkpoint from which a role resumes."""

    step: int
    world: int
    parts: Mapping[str, Mapping[str, Any]]  # by name; rank 0 writes the state common to all workers
    meta: Mapping[str, Any]
    changed: frozenset[str] = frozenset()  # the hyperparameters that the user has changed since this checkpoint
    is_task_changed: bool = False  # the user has changed its code or options since this checkpoint
    is_stored: bool = False  # it was read from a checkpoint or a snapshot, and not taken from a running peer
    witness: Mapping[str, Any] | None = None  # the values of the "witness" event that followed its save


@dataclass(slots=True)
class StepReport:
    """Measurements of one update on this process. Times are in seconds.

    Attributes:
        losses: The loss summed over each local batch, for the ranks whose gradients were averaged together.
        weights: The weight of each of those local batches.
        examples: The total number of examples that all ranks sampled in this step.
        own_examples: The examples that this process loaded, with ``own_elements`` tensor elements. Both are counted
            only under ``--pattern auto``.
    """

    losses: list[float] = field(default_factory=list)
    weights: list[float] = field(default_factory=list)
    examples: int = 0
    own_examples: int = 0
    own_elements: int = 0
    work: Counter[str] = field(default_factory=Counter)  # see ``TicksPayload``
    data_s: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    wait_s: float = 0.0
    skew_s: float = 0.0  # the part of wait_s spent waiting for the slowest rank to compute
    hidden_s: float = 0.0  # additional exchange time that overlapped with backward
    bytes_sent: int = 0  # since the last report
    bytes_between: int = 0  # the part of bytes_sent used by an evaluation or a checkpoint before the step
    sent: dict[str, int] = field(default_factory=dict)  # bytes_sent by group, for a process in several groups
    messages: int = 0
    balance: Rebalancing | None = None  # set when the local batch sizes change
    memory: tuple[int, int] | None = None  # (peak bytes in the first steps, bytes held between steps)
    staleness: list[int] = field(default_factory=list)  # the age in updates of each aggregated gradient
    learning_rates: list[float] = field(default_factory=list)  # by parameter group; empty if unknown
    logged: TaskLog = field(default_factory=TaskLog)  # this process's part of the values of ``Task.log``

    def record_rates(self, *optimizers: torch.optim.Optimizer) -> None:
        """Record the step's learning rates, unless that is already done. Call this before the scheduler steps."""
        if self.learning_rates:
            return
        try:
            rates = [group["lr"] for optimizer in optimizers for group in optimizer.param_groups]
            if all(getattr(rate, "is_cpu", True) for rate in rates):  # reading a GPU's tensor would wait for the GPU
                self.learning_rates = list(map(float, rates))
        except (KeyError, TypeError, ValueError, RuntimeError):
            pass  # the optimizer has no scalar rate, like Adafactor with lr=None


class Objection(NamedTuple):
    """Why the state of the workers rules out any switch, or one to another layout. Both are empty if it does not."""

    to_restart: str = ""
    to_layout: str = ""


class StepAbandoned(Exception):
    """Raised inside a pass that the worker must drop. A check lets it through."""


class LeadershipLost(Exception):
    """Raised when a process loses leadership while it evaluates or saves. The new leader takes over that work."""


@dataclass(slots=True)
class SafePoint:
    """A point between updates where the role's state is consistent, so the run can be saved, evaluated or stopped.

    Attributes:
        version: The number of updates applied so far.
        stop: Whether all processes agreed to stop.
        ended: Whether training has reached its last step or has ended early.
        parts: Returns the checkpoint parts that this process writes, by name. The call may be a collective.
        joint: Whether ranks other than 0 also write parts. A call of ``parts`` may set it.
        meta: Returns the values for the manifest, such as the data position.
        scored: Called with the scores of a monitored evaluation, before the checkpoint is saved.
        witness: Returns a context that records what a resume compares. It is entered after the last save, and encloses
            the last evaluation. No collective may follow it.
        is_follower: Whether this process only reports its progress, and leaves evaluating, saving and stopping to the
            leader.
        leads: Whether this process is the leader, or None if the leader never changes.
        link: The link between the processes that evaluate and save together, if that group can change. If the link
            breaks, the role continues with a new one.
        lead_rank: The rank in ``link`` that saves into this process's run folder. Each machine may have its own.
        must_save: Whether to save even if no checkpoint is due, or this process has already saved this step.
        on_end: Called after the run's last save and evaluation. If it is set, the role continues until it returns.
    """

    version: int
    stop: bool
    ended: bool
    report: StepReport
    parts: Callable[[], dict[str, Any]]
    joint: bool
    meta: Callable[[], dict[str, Any]]
    evaluate: Callable[[], dict[str, float]]
    scored: Callable[[Scores], None] = lambda scores: None
    is_follower: bool = False
    leads: bool | None = None
    link: Link | None = None
    lead_rank: int = 0
    must_save: bool = False
    on_end: Callable[[], None] | None = None
    snapshot: bool = False  # all processes agreed to take an adaptive save
    #: Set if all processes have seen a request for a switch. Calling it is a collective.
    switch: Callable[[], Objection] | None = None
    why_ended: str = ""  # why the role ended before the last step, if it did
    witness: Callable[[], AbstractContextManager[None]] = nullcontext
