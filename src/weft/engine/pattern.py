"""The ``Pattern`` base class, which describes how a task is distributed. This module does not import torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.comm.link import WORLD
from weft.engine.aspects import (
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Placement,
    Recovery,
    Workload,
)
from weft.engine.common_options import COMMON_OPTION_NAMES, CommonOptions
from weft.engine.facts import Facts
from weft.engine.step_options import STEP_OPTION_NAMES, StepOptions
from weft.internals.feature import Feature
from weft.internals.training import COMPILE, RECOMPUTE, TRAINING

if TYPE_CHECKING:
    from weft.config import Config
    from weft.engine.report_sections import Section
    from weft.events import Event

Tier = Literal["stable", "beta", "contrib", "custom"]
BLOCK_FEATURES = {"recompute": RECOMPUTE, "compile": COMPILE}


@dataclass(frozen=True)
class CommGroup:
    """A set of processes that communicate with each other.

    Attributes:
        members: The process numbers, in rank order.
        nbytes: The bytes that each process exchanges, so that the transport can reserve its buffers.
        is_background: Whether messages arrive while the processes compute.
        is_pipelined: Whether several collectives are in flight at once.
        uses_endpoint: Whether the group uses an Endpoint, which lets some processes leave while others continue.
    """

    name: str
    members: tuple[int, ...]
    nbytes: int
    is_background: bool = False
    uses_endpoint: bool = False
    is_pipelined: bool = False


@dataclass(frozen=True)
class Role:
    """A kind of process that a pattern starts, such as a worker or a server.

    By default, the death of one process restarts the whole run.

    Attributes:
        entry: The "module:function" path of a generator function that takes a Context and yields SafePoints.
        does: A short description for the plan.
        tolerated: Whether training continues when a process of this role dies, as long as another one remains.
        replicas: The number of consecutive processes that hold the same state, and so belong on different hosts.
        auto_restart: Whether a killed process is restarted. Unless ``tolerated`` is set, the whole run restarts.
        imports: The modules that the entry function imports when it is called.
        uses_gpu: Whether each process gets a GPU in a run on GPUs. Otherwise it stays on the CPU and sees no GPU.
    """

    name: str
    count: int
    entry: str
    does: str
    tolerated: bool = False
    auto_restart: bool = False
    replicas: int = 1
    imports: tuple[str, ...] = ()
    uses_gpu: bool = True

    @property
    def modules(self) -> tuple[str, ...]:
        return self.entry.partition(":")[0], *self.imports


def describe_role_failure(role: Role) -> str:
    """Describe what happens to the run when a process of this role dies."""
    if role.tolerated and (role.count > 1 or role.auto_restart):
        return "the others continue"
    return "all restart from the last snapshot or checkpoint"


def enumerate_processes(roles: Iterable[Role]) -> list[tuple[int, Role]]:
    """Return (process number, role) for every process, numbered from 0 in the order of ``roles``."""
    return list(enumerate(role for role in roles for _ in range(role.count)))


@dataclass(frozen=True)
class Pattern(ABC):
    """The base class for a way to distribute training.

    The dataclass fields of a subclass are the pattern's options (``-o key=value``), and should be validated in
    ``__post_init__``. A subclass must implement ``roles`` and ``costs``. Users derive from ``CustomPattern`` instead.
    """

    name: ClassVar[str]
    tier: ClassVar[Tier]
    summary: ClassVar[str]
    #: The five questions that ``weft patterns`` answers for every pattern.
    answers: ClassVar[dict[str, str]]
    capabilities: ClassVar[Capabilities] = Capabilities()
    #: The module that defines ``make_replica(ctx, pattern)`` and ``make_exchange(replica, pattern)``.
    worker: ClassVar[str] = ""
    #: An optional module whose ``learn(pattern, tried, facts)`` adds to the facts after the trial step. It may
    #: also define ``model_builder(pattern, config)``, which returns a ``ModelBuilder``.
    preflight: ClassVar[str] = ""
    #: Options that are patterns themselves, each with the allowed patterns and the reason for that restriction.
    nests: ClassVar[dict[str, tuple[tuple[str, ...], str]]] = {}

    def __str__(self) -> str:
        return self.name

    @property
    def step_options(self) -> StepOptions:
        """The options of a training step, with defaults for those that this pattern does not declare."""
        return StepOptions(**declared_options(self, STEP_OPTION_NAMES))

    @property
    def common_options(self) -> CommonOptions:
        """The other options that several patterns share, with defaults for those that this one does not declare."""
        return CommonOptions(**declared_options(self, COMMON_OPTION_NAMES))

    @abstractmethod
    def roles(self, workers: int) -> tuple[Role, ...]:
        """Return the kinds of processes to start."""

    def worker_role(self, workers: int, does: str) -> Role:
        """Return the role of workers that run the shared training loop."""
        return Role(
            name="worker",
            count=workers,
            entry="weft.engine.training.loop:train",
            does=does,
            imports=(self.worker,),
        )

    def for_run(self, config: Config) -> Pattern:
        """Return the pattern with the choices that ``config`` has recorded besides its options."""
        return self

    def options_for(self, workers: int) -> dict[str, int]:
        """Return the options that must change when the run is resized to ``workers``."""
        return {}

    def leader(self, workers: int) -> int:
        """Return the number of the process that reports results for the whole run."""
        return 0

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        """Return the communication groups. The first one contains all workers."""
        nbytes = sum(facts.model.gradient_bytes.values()) + facts.model.running_bytes
        return [CommGroup(WORLD, tuple(range(workers)), nbytes)]

    def torch_features(self, workers: int) -> list[Feature]:
        """Return the features whose requirements on torch are checked before a run starts."""
        return [TRAINING, *(BLOCK_FEATURES[option] for option in self.step_options.block_options)]

    def check(self, facts: Facts, config: Config) -> None:
        """Raise ConfigError if the pattern cannot train this task. This runs before any worker starts."""

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        """Explain why the first ``steps`` updates may differ from those of single-process training.

        Return "" if they are guaranteed to match.
        """
        return f"{self.name} does not guarantee the same updates as a single process"

    def notes(self, facts: Facts, config: Config) -> list[str]:
        """Return remarks for the plan, such as how this model's buffers are treated."""
        return []

    def metric_goals(self, facts: Facts) -> dict[str, str]:
        """Return the validation metrics that a run can monitor, each with its direction ("min" or "max")."""
        return dict(facts.task.metric_goals)

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        """Return the pattern's own sections of a run's HTML report."""
        return ()

    # Everything else is grouped by concern, in aspects.py.

    @property
    @abstractmethod
    def costs(self) -> CostModel[Pattern]: ...

    @property
    def workload(self) -> Workload[Pattern]:
        return Workload(self)

    @property
    def recovery(self) -> Recovery[Pattern]:
        return Recovery(self)

    @property
    def resolver(self) -> OptionResolver[Pattern]:
        return OptionResolver(self)

    @property
    def placement(self) -> Placement[Pattern]:
        return Placement(self)


def declared_options(pattern: Pattern, names: Iterable[str]) -> dict[str, Any]:
    return {name: getattr(pattern, name) for name in names if hasattr(pattern, name)}


def describe_failure(pattern: Pattern, workers: int) -> str:
    """Summarize what happens to a run when one of its processes dies, by role."""
    outcomes = {role.name: describe_role_failure(role) for role in pattern.roles(workers)}
    if len({*outcomes.values()}) == 1:
        return next(iter(outcomes.values()))
    return "; ".join(f"a {name}: {outcome}" for name, outcome in outcomes.items())


def dropped_state(saved: Pattern, saved_workers: int, now: Pattern, workers: int) -> list[ExtraState]:
    """Return the extra checkpoint state that cannot be kept when resuming with another pattern or worker count.

    Args:
        saved: The pattern that wrote the checkpoint.
        saved_workers: The number of workers that wrote the checkpoint.
        now: The pattern of the resumed run.
        workers: The number of workers in the resumed run.
    """
    usable = {(state.kind, state.layout) for state in now.recovery.extra_state(workers)}
    states = saved.recovery.extra_state(saved_workers)
    return [state for state in states if (state.kind, state.layout) not in usable]


def why_no_loaders(config: Config, pattern: Pattern) -> str:
    """Return why the run cannot use loader processes for any task, or "" if it can."""
    if pattern.workload.why_no_loaders:
        return pattern.workload.why_no_loaders
    return "the workers of this cluster are threads" if config.cluster == "inprocess" else ""
