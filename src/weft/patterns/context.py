"""What passes between a role and the process that drives it: the role gets a Context, and yields a SafePoint after each update."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.resilience.scoreboard import Scoreboard, Scores

if TYPE_CHECKING:
    import torch

    from weft.comm.endpoint import Endpoint
    from weft.comm.link import Link
    from weft.comm.regroup import PeerGroup
    from weft.comm.trace_spans import Spans
    from weft.config import Config
    from weft.data.load_balancing import Decision
    from weft.patterns.update import Update
    from weft.task import Task


@dataclass(frozen=True)
class ElasticContext:
    """What a role needs if processes may leave or join during the run, as under ``ps`` and ``gossip``."""

    #: For messages to single processes. ``Context.link`` is then a ``SoloLink``, unless the pattern has peer collectives.
    endpoint: Endpoint | None = None
    #: Creates the link of a group of peers that continue together.
    form_link: Callable[[PeerGroup], Link] | None = None
    is_joiner: bool = False  # started by `weft join`, and may leave on request
    is_late: bool = False  # a joiner or a replacement, so the others may have trained already
    #: Stores bytes for the process that replaces this one if it is killed.
    remember: Callable[[bytes], None] = lambda data: None
    remembered: bytes | None = None  # what the predecessor stored, or None without one


@dataclass
class Context:
    """Everything a role gets. Rank, world, clock and seed arrive here, never from the environment."""

    task: Task
    pattern: Pattern
    config: Config
    facts: Facts
    rank: int
    world: int
    total_steps: int
    device: torch.device
    link: Link  # of all workers
    stop_requested: Callable[[], bool]
    groups: Mapping[str, Link] = field(default_factory=dict)  # the smaller groups it stands in, by name
    save_every: int = 0  # as the run was told: 0 is only at the end
    pause_at: int = 0  # the step at which it is saved and evaluated, and stops; 0: none
    tell: Callable[..., None] = lambda kind, **values: None  # an event
    elastic: ElasticContext = ElasticContext()
    resume: Resume | None = None
    scoreboard: Scoreboard = field(default_factory=Scoreboard)
    data: tuple[Any, Any] | None = None  # the task's, where they have been loaded
    spans: Spans | None = None  # of a traced run
    watch: Callable[[Any, Any, Update], None] | None = (
        None  # with replica and exchange; sees each step's joined update before it is applied
    )

    def report_quorum(self, present: int) -> None:
        """Report how many workers a run that others may join has, and warn if it has to wait for more."""
        needed = self.config.min_workers
        if self.config.max_workers:
            self.tell("quorum", present=present, needed=needed)
        if present < needed:
            self.tell("warning", text=f"{present} of at least {needed} workers are present: waiting for others to join")


@dataclass(frozen=True)
class Resume:
    """What a checkpoint gives back to a role."""

    step: int
    world: int
    parts: Mapping[str, Mapping[str, Any]]  # by name; FIRST_PART is what all workers held alike
    meta: Mapping[str, Any]


@dataclass(slots=True)
class StepReport:
    """One update as this member saw it. Times are this member's seconds.

    ``losses`` (sums over examples) and ``weights`` (their counts, as the task counts) are those of the ranks whose
    gradients were joined: of all, of an island, or this member's alone. ``examples``: drawn by all ranks in this step.
    """

    losses: list[float] = field(default_factory=list)
    weights: list[float] = field(default_factory=list)
    examples: int = 0
    data_s: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0
    wait_s: float = 0.0
    skew_s: float = 0.0  # of wait_s: until the slowest rank had computed
    hidden_s: float = 0.0  # of exchanges beside these, while backward went on
    bytes_sent: int = 0  # since the last report
    bytes_between: int = 0  # of these, for an evaluation or a save before the step
    sent: dict[str, int] = field(default_factory=dict)  # the same by group, for a member of several
    messages: int = 0
    balance: Decision | None = None  # the shares change
    memory: tuple[int, int] | None = None  # bytes taken at the peak of the first steps, and between steps
    staleness: list[int] = field(default_factory=list)  # of each share that was joined: updates since it read


class Deposed(Exception):
    """Raised where a member evaluates or saves for all, and finds that another leads meanwhile: there it is done."""


@dataclass(slots=True)
class SafePoint:
    """The role's state is consistent: the driver may save, evaluate, stop here. ``stop``: all members agreed to stop.

    ``parts`` (by all members together): what this member writes to a checkpoint, by name; ``joint``: others than rank 0
    write, too. ``follows``: where another member leads, who alone evaluates, saves and stops; here is only what was done. ``leads``: whether it is this
    one, where who leads may change. ``link``: of those that evaluate and save together, where these may change; when it breaks, the role goes on with another.
    ``scored``: hears of an evaluation that counts, before the run is saved here.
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
    follows: bool = False
    leads: bool | None = None
    link: Link | None = None
