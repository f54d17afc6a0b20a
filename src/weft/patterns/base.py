"""A pattern says how a task is distributed: five answers, its roles, and what it asks of the model. No torch here."""

from __future__ import annotations

import math
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import msgspec

from weft.codecs.spec import NONE
from weft.comm.link import WORLD
from weft.config import Settled
from weft.cost import LinkSpeed, StepCost
from weft.data.shards import Index
from weft.errors import ConfigError, Incompatible
from weft.plan import LinkPlan, StepPlan
from weft.resilience.scoreboard import Scoreboard, Scores
from weft.run_origin import Sample

if TYPE_CHECKING:
    import torch

    from weft.comm.endpoint import Endpoint
    from weft.comm.link import Link
    from weft.comm.regroup import PeerGroup
    from weft.config import Config
    from weft.data.load_balancing import Decision
    from weft.events import Event
    from weft.report_data import Section
    from weft.task import Task
    from weft.trace_spans import Spans
    from weft.update import Update

Tier = Literal["stable", "beta", "contrib"]
Trials = Literal["auto", "always", "never"]

#: Weight, loss, stop flag, seconds, buffers first written to, a sum of parameters, in this order: what every rank tells the others beside its gradients.
NUM_COLUMNS = 6


def tail_numel(world: int, num_params: int) -> int:
    """Numbers (float64) beside the gradients in an exchange: a row per rank, a presence count per parameter."""
    return world * NUM_COLUMNS + num_params


def own_rows_numel(world: int) -> int:
    """Numbers (float64) beside the deltas in an averaging round: per rank a weight, a stop flag, and how many buffers it was the first to write to."""
    return 3 * world


class ParamFact(msgspec.Struct, frozen=True):
    name: str
    shape: tuple[int, ...]
    dtype: str
    nbytes: int
    trainable: bool
    sparse: bool


class BufferFact(msgspec.Struct, frozen=True):
    """``running``: changed by a training step (BatchNorm's statistics)."""

    name: str
    dtype: str
    nbytes: int
    running: bool


class Casting(msgspec.Struct, frozen=True, kw_only=True):
    """To which type the floating-point numbers of batches and model are cast (chosen in patterns/preflight/dtypes.py), and what stays as the task made it."""

    dtype: str = "float32"
    inputs: list[str] = []  # names of a batch's tensors that stay
    model: list[str] = []  # parameters and buffers that stay


class TensorFacts(msgspec.Struct, frozen=True, kw_only=True):
    """How a model's tensors can be cut over workers, as a dry run has shown (patterns/model_parallel/tensor/partition_plan.py)."""

    styles: dict[str, str]  # by module: column, row, embedding, head
    parameters: list[str]  # those that are cut
    within: list[str] = []  # whole ones whose gradients come in parts, or as sums that are still to be made
    exchanged: int  # bytes that a step all-reduces, forward and backward, for one share
    gathered: int = 0  # of one worker's parts, bytes that it gathers
    scattered: int = 0  # bytes of whose sums each worker keeps its part
    exchanges: int
    degree: int = 1  # workers over which they were cut
    compute_s: float = 0.0  # of forward and backward on one of these, alone, for one share; 0: nobody asked
    activation_bytes: int  # on one worker, for one share
    left: dict[str, str] = {}  # large modules that stay whole, and why
    parted: list[str] = []  # blocks whose result is in parts: no pipeline can be cut after them
    spread: list[
        str
    ] = []  # rows whose result each worker has a part of, by the last dimension but one (the sequence's)
    entered: list[str] = []  # blocks that may be given what is whole, and go on with parts
    joined: list[str] = []  # blocks after which it is whole again

    def in_words(self) -> list[str]:
        """For the plan."""
        by_style: dict[str, list[str]] = {}
        for name, style in self.styles.items():
            by_style.setdefault(style, []).append(name)
        words = {
            "column": "cut by columns",
            "row": "cut by rows",
            "embedding": "embeddings cut by rows",
            "head": "head cut by classes",
        }
        result = [f"{words[style]}: {summed_up(names)}" for style, names in by_style.items()]
        if self.spread:
            result.append(
                f"cut by the sequence, from row to column: what {summed_up(self.spread)} make; whole again after {summed_up(self.joined)}"
            )
        reasons: dict[str, list[str]] = {}
        for name, why in self.left.items():
            reasons.setdefault(why, []).append(name)
        return result + [f"whole on every worker: {summed_up(names)} ({why})" for why, names in reasons.items()]


class ItemFact(msgspec.Struct, frozen=True, kw_only=True):
    """What a part of a model between two possible cuts takes for one micro-batch."""

    name: str
    forward_s: float
    input_gradient_s: float
    weight_gradient_s: float  # of a whole backward, with the one above
    split_s: float = 0.0  # what it takes more in two
    output_bytes: int
    activation_bytes: int


class PipelineFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Where a model can be cut into stages (patterns/model_parallel/pipeline/stage_runner.py)."""

    items: list[ItemFact]
    uses: dict[str, list[int]]  # at which items each parameter and buffer is used
    made_of: list[Any]  # by block: what it returns, as stage_runner.made_of describes it
    loss_aside: bool = False  # the task's evaluate does not give the loss: it takes a pass of its own
    examples: int  # of a micro-batch as it was measured
    microbatches: int = 0  # of a share
    unsplit: str = ""  # why its backward cannot be split; empty: it can
    recurrent: list[int] = []  # blocks that carry state through time, if there are any
    chunks: list[int] = []  # time steps in each chunk, as measured; none: a sequence is taken whole
    speeds: dict[str, LinkSpeed] = {}  # measured, by the name of a channel
    settled: Settled | None = None  # what was chosen; None: nothing yet

    @property
    def through_time(self) -> range:
        """The blocks that take one time chunk after the other."""
        return range(self.recurrent[0], self.recurrent[-1] + 1) if self.chunks else range(0)

    @property
    def shares(self) -> list[list[float]]:
        """By item, the part of its micro-batch that it computes at each time chunk: what comes before those blocks all at the first, what comes
        after them all at the last. None: there are no chunks."""
        if not self.chunks:
            return []
        inside, num = self.through_time, len(self.chunks)
        first, last = [1.0] + [0.0] * (num - 1), [0.0] * (num - 1) + [1.0]
        even = [steps / sum(self.chunks) for steps in self.chunks]
        return [even if k in inside else first if k < inside.start else last for k in range(len(self.items))]


def summed_up(names: Iterable[str]) -> str:
    """ "blocks.*.up, blocks.*.down": names that differ in their numbers alone, once."""
    return ", ".join(dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\.|$)", "*", name) for name in names))


# -- of options that several patterns have


def check_clip_norm(value: float | None) -> None:
    if value is not None and not (value > 0 and math.isfinite(value)):
        raise ConfigError(f"clip_norm={value} is not possible: give a positive number, or none.")


def check_accumulate(accumulate: int, batch: int, shares: int) -> None:
    """Each micro-batch of a worker's share has an example."""
    if accumulate > (share := batch // shares):
        raise ConfigError(
            f"accumulate={accumulate} cannot cut a worker's share of {share} examples (batch {batch} in {shares} shares): "
            f"use a larger --batch or accumulate of at most {share}."
        )


WRITE_IN_PLACE = (
    "write to it in place (p.copy_(...) or p.add_(...), under torch.no_grad()), or use --pattern allreduce."
)


OTHER_WRITES = "If it initialises a layer, run a batch through that in model(); what does not depend on the examples also works under --pattern allreduce."
SET_BY_STEPS = "set it by steps in schedule(self, optimizer, total_steps), or use --pattern allreduce."


def check_autocast(autocast: str, dtype: str) -> None:
    if autocast == "bf16" and dtype == "float64":
        raise Incompatible("autocast=bf16 would undo --dtype float64: leave one of them out.")


def differs_by(compress: str) -> str:
    """Why the gradients are not those of one process; empty if they are."""
    if compress == NONE:
        return ""
    return f"compress={compress} changes what a step is given: check without it, all else is the same"


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What one trial step taught about the task, before any worker starts."""

    params: list[ParamFact]
    buffers: list[BufferFact]
    train_examples: int | None  # None: a stream that does not tell its length
    test_examples: int
    optimizer_bytes: int
    activation_bytes: int
    sums: dict[str, tuple[int, ...]]  # shapes of what the task's evaluation adds up, by name
    metric_goals: dict[str, str] = {}  # which way each metric gets better: min, max, or not known
    schedule_metric: str = ""  # the held-out metric that the task's schedule watches, if it goes by one
    notes: dict[str, float]
    device: str
    why_device: str = ""  # for the plan
    gpus: int = 0  # that the preflight's process sees
    indexes: dict[str, Index] = {}  # of what is sharded: "training", "held-out"
    samples: list[Sample] = []  # of the training set, to know it again
    about_data: list[str] = []  # how it streams, in words, for the plan
    warnings: list[str] = []  # what is probably not as the user means it
    about_loss: str = ""  # of these, why the loss of a batch is not the mean of its parts' losses
    owned: list[int] = []  # training examples of each worker, where shards make them unequal
    clients: list[int] = []  # training examples of each, under a pattern that has clients
    least_examples: int = 1  # that a client needs; fewer, and it takes no part
    judged: int = 0  # clients that have held-out examples, too
    own: list[str] = []  # parameters that each client has for itself
    casting: Casting = Casting()
    evaluates_with_gradients: bool = False  # the task takes a gradient itself, also in evaluation
    plain_tensors: bool = False  # the training set is a TensorDataset, batched as torch does
    unstacked: str = ""  # why these cannot be trained side by side (federated/client/vectorized.why_not); empty: they can, or nobody asked
    rate_drops_at: int | None = (
        None  # updates after which the learning rate is at most half of its highest; None: never
    )

    optimizer: str = ""  # the class of the task's
    has_momentum: bool = False  # it steps by a running sum or mean of gradients, as SGD with momentum and Adam do
    elementwise: bool = False  # it is known to treat each number by itself
    between_hosts: bool = False  # workers talk over a network
    hosts: list[list[int]] = []  # the workers on each, who share its cores, memory and GPUs; empty: nobody looked
    cores: float = 1.0  # of a host, in such as a worker's threads take
    memory_left: int = 0  # bytes of this machine or container, before any worker starts; 0: nobody looked
    step_s: float = 0.0  # of one worker's share, computing alone; 0: nobody asked
    optimizer_s: float = 0.0  # of that, in the optimizer
    step_cost: StepCost | None = None  # how a step's seconds grow with its examples; None: it was not timed
    speed: LinkSpeed | None = None  # of the slowest way between two workers, if it was measured
    momentum: tuple[float, bool] | None = (
        None  # its first moment, if it could as well be taken beforehand (preflight.momentum_before)
    )
    momentum_stays: str = ""  # why it could not, where there is none
    blocks: dict[
        str, int
    ] = {}  # bytes of each, for a pattern that takes the model apart (patterns/model_parallel/blocks.py)
    tensor: TensorFacts | None = None  # of a pattern that cuts tensors
    pipeline: PipelineFacts | None = None  # of a pattern that cuts the model into stages
    made_whole: str = (
        ""  # why a worker has to make its model whole before it keeps a part (deferred_init.why_not); empty: it has not
    )
    writes: str = ""  # which method of the task writes to a parameter, if one does
    changes: str = ""  # the same of a loss after which the parameter is another than before
    moves: str = ""  # to which parameter the task's optimizer gives other memory when it is made
    reassigns: str = ""  # the same of its step (p.data = ...)
    freezes: str = ""  # which parameter the task's loss freezes
    sets: str = ""  # which option of the optimizer the task's loss sets
    step_draws: bool = False  # the optimizer draws random numbers in it
    unsaved: str = ""  # what training changes and this pattern's checkpoints do not hold, in words
    step_alone: str = "not looked at"  # why workers of a host cannot share its step (allreduce/shared_optimizer.why_not); empty: they can

    @property
    def running(self) -> list[BufferFact]:
        """Buffers that a training step writes to (BatchNorm's statistics)."""
        return [b for b in self.buffers if b.running]

    @property
    def running_bytes(self) -> int:
        return sum(b.nbytes for b in self.running)

    @property
    def per_host(self) -> int:
        """Workers on the host that has the most; 0: nobody looked."""
        return max(map(len, self.hosts), default=0)

    @property
    def together(self) -> list[list[int]]:
        """Workers who need no network to talk to each other."""
        if self.between_hosts and len(self.hosts) == 1:  # one machine, on which each has a network of its own
            return [[rank] for rank in self.hosts[0]]
        return self.hosts

    @property
    def gradient_bytes(self) -> dict[str, int]:
        """Dense gradients by dtype: what a step exchanges."""
        result: dict[str, int] = {}
        for p in self.params:
            if p.trainable and not p.sparse:
                result[p.dtype] = result.get(p.dtype, 0) + p.nbytes
        return result


@dataclass(frozen=True)
class Group:
    """Members who talk to each other, in rank order; ``nbytes``: what each exchanges, to be held where the transport likes it; ``aside``: while
    they compute; ``frames``: by an Endpoint, for some may go while others stay."""

    name: str
    members: tuple[int, ...]
    nbytes: int
    aside: bool = False
    frames: bool = False


#: What kinds of state only some patterns have, and leave in their checkpoints.
HELD_BACK, INNER, OUTER = "held back", "inner", "outer"
OUTER_MOMENTUM = "outer momentum"  # the key of what is OUTER
SERVED, CLIENTS, OWN, UNSENT, PAST = "served", "clients", "own", "unsent", "past"


@dataclass(frozen=True)
class Kept:
    """What a checkpoint holds beside what one process would have. A run whose ``kind`` has the same ``layout`` goes on with it;
    ``otherwise`` says, for the plan, what becomes of it in any other; empty if that loses nothing."""

    kind: str
    layout: str
    otherwise: str


@dataclass(frozen=True)
class Role:
    """``entry``: "module:function" of a generator function Context -> Iterator[SafePoint]. When a member dies, the run ends,
    or is brought back as a whole; of a role that can be ``spared`` the others go on, as long as one is left. One that was killed is started anew
    if its role ``returns``: beside the others where it was spared, else with the whole run. ``imports``: modules that the function imports when it is called.
    """

    name: str
    count: int
    entry: str
    does: str
    spared: bool = False
    returns: bool = False
    imports: tuple[str, ...] = ()

    @property
    def modules(self) -> tuple[str, ...]:
        return self.entry.partition(":")[0], *self.imports


def fate_of(role: Role) -> str:
    """What becomes of the others when one in this role dies."""
    if role.spared and (role.count > 1 or role.returns):
        return "the others go on"
    return f"all go back to the last checkpoint{'' if role.returns else ', if --restarts allows it'}"


def numbered(roles: Iterable[Role]) -> list[tuple[int, Role]]:
    """Every member's number and role: those of the first role are 0, 1, ..., the others follow."""
    return list(enumerate(role for role in roles for _ in range(role.count)))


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
    endpoint: Endpoint | None = None  # of a pattern whose members exchange frames; ``link`` then joins nobody
    save_every: int = 0  # as the run was told: 0 is only at the end
    pause_at: int = 0  # the step at which it is saved and evaluated, and stops; 0: none
    tell: Callable[..., None] = lambda kind, **values: None  # an event
    resume: Resume | None = None
    scoreboard: Scoreboard = field(default_factory=Scoreboard)
    joins: bool = False  # it came later, and may leave when it is asked to
    comes: bool = False  # the others may have trained before it was there
    form: Callable[[PeerGroup], Link] | None = (
        None  # joins those of them that go on together, where members come and go
    )
    data: tuple[Any, Any] | None = None  # the task's, where they have been loaded
    keep: Callable[[bytes], None] = lambda data: None  # for the one that takes this member's place, if it is killed
    before: bytes | None = None  # what the one before has kept; None: there was none
    spans: Spans | None = None  # of a traced run
    watch: Callable[[Any, Any, Update], None] | None = (
        None  # with replica and exchange; sees each step's joined update before it is applied
    )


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


@dataclass(frozen=True)
class Pattern(ABC):
    """A frozen dataclass that checks itself when built; its fields are the options (``-o key=value``)."""

    name: ClassVar[str]
    tier: ClassVar[Tier]
    summary: ClassVar[str]
    answers: ClassVar[dict[str, str]]
    #: Its options that are patterns themselves: for each, the patterns that may stand there, and why no other may.
    nests: ClassVar[dict[str, tuple[tuple[str, ...], str]]] = {}
    #: Where workers train a model: the module whose ``make_replica(ctx, pattern)`` and ``make_exchange(replica, pattern)`` make theirs, and say when and
    #: what they exchange.
    worker: ClassVar[str] = ""
    #: The module whose ``learn(pattern, tried: TriedTask)`` finds out, after the preflight's trial step, what this pattern has to know about a task. It returns fields
    #: of Facts. What needs the untrained model is found by its ``learn_before_step(pattern, task, model, casting, config)``, if it has one.
    preflight: ClassVar[str] = ""
    #: What `compress=auto` may become, the gentlest first: codecs whose learning is known to stay near that of whole gradients.
    auto_compress: ClassVar[tuple[str, ...]] = ()
    #: Its workers hold parts of one model, and need a process each.
    splits: ClassVar[bool] = False
    #: Its workers may compute on GPUs.
    on_gpus: ClassVar[bool] = True
    #: Its workers make the task's optimizer; otherwise servers do.
    workers_step: ClassVar[bool] = True
    #: An optimizer that evaluates at another point than it trains at may go there in each worker, for all have it alike.
    evaluates_optimizer: ClassVar[bool] = False
    #: Where a step of the task's optimizer may write beside the parameters that it steps ("task", "model", "frozen" parameters), for all workers have it alike there.
    beside_step: ClassVar[tuple[str, ...]] = ()
    #: What of the loss's own writes to attributes may change the optimizer's step: what each call changes alike ("calls"), what depends on the batch ("loss").
    step_reads: ClassVar[tuple[str, ...]] = ()
    #: Its checkpoints hold what the task's objects remember in plain attributes.
    keeps_attributes: ClassVar[bool] = False
    #: Its exchange tells all ranks each one's seconds, so that shares may follow them (--balance auto).
    balances: ClassVar[bool] = False
    #: Its members exchange frames, and also meet all together: they have a link, too.
    meets: ClassVar[bool] = False
    #: It has rules that a few liars among its workers or clients cannot move far (`combine`).
    bears_liars: ClassVar[bool] = False
    #: Workers may join a run.
    grows: ClassVar[bool] = False

    def __str__(self) -> str:
        return self.name

    def trains(self, workers: int, does: str) -> Role:
        """The role of workers that each train a model, in the loop that all patterns share."""
        return Role("worker", workers, "weft.patterns.training.loop:train", does, imports=(self.worker,))

    @abstractmethod
    def roles(self, workers: int) -> tuple[Role, ...]: ...

    def if_one_dies(self, workers: int) -> str:
        """What becomes of a run then, by the role of the process, in a few words."""
        fates = {role.name: fate_of(role) for role in self.roles(workers)}
        if len({*fates.values()}) == 1:
            return next(iter(fates.values()))
        return "; ".join(f"a {name}: {fate}" for name, fate in fates.items())

    def liars_borne(self, config: Config) -> int | None:
        """How many workers or clients may lie before its `combine` fails; None: that cannot be told."""
        return None

    def lead(self, workers: int) -> int:
        """The member that tells what all have done together."""
        return 0

    @classmethod
    def room_for(cls, workers: int) -> dict[str, Any]:
        """Options that a run needs to which others may come, up to so many ``workers``."""
        return {}

    def shares(self, workers: int) -> int:
        """Into how many a global batch is cut. Workers that hold parts of one model draw the same share."""
        return workers

    def cuts_batches(self, workers: int) -> bool:
        """Whether the loss of a global batch is computed in parts: by several workers, or in micro-batches."""
        return self.shares(workers) > 1 or self.accumulates

    @property
    def accumulates(self) -> bool:
        """Whether each worker computes its share in several micro-batches."""
        return int(getattr(getattr(self, "within", self), "accumulate", 1)) > 1

    def share_of(self, rank: int, workers: int) -> int:
        """Which share this worker draws."""
        return rank

    @property
    def deals(self) -> int | None:
        """To how many clients it deals the training examples (0: the task tells whose they are); None: it has no clients."""
        return None

    def left_open(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        """Options that the user did not set and that depend on the task, and for the plan why they are so."""
        return {}, ""

    @property
    def length(self) -> int | None:
        """Updates that its own options ask for; None: as many as --steps or --epochs say."""
        return None

    def examples_per_update(self, facts: Facts, config: Config) -> float:
        """Drawn by all workers together."""
        return config.batch

    @property
    def leaves(self) -> str:
        """Why the model in its checkpoints is not whole; empty: it is."""
        return ""

    def updates(self, facts: Facts, config: Config) -> int:
        """How many updates a run makes: enough to draw as many examples as its steps of global batches would."""
        if self.length is not None:
            return self.length
        batches = config.total_steps(facts.train_examples)
        return max(1, round(batches * config.batch / self.examples_per_update(facts, config)))

    def metric_goals(self, facts: Facts) -> dict[str, str]:
        """The held-out metrics that a run may watch, and which way each gets better."""
        return facts.metric_goals

    def fitting(self, facts: Facts, config: Config) -> dict[str, Any]:
        """Options that suit a run of this length better than the defaults, for who has set none; none: the defaults do."""
        return {}

    def check(self, facts: Facts, config: Config) -> None:
        """Refuse what this pattern cannot do with this task, before any worker starts."""

    @abstractmethod
    def links(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        """What travels in a step; ``bytes_for(n, world)``: what one of ``world`` members sends to all-reduce n bytes."""

    @abstractmethod
    def memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """Predicted bytes on one worker by purpose."""

    def memory_of(self, role: str, member: int, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """The same of a member, which has this role."""
        return self.memory(facts, workers, transport)

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        """What it chose where it had a choice, and why, for the plan. Refuses what was asked for and cannot be over this transport."""
        return {}

    def differs(self, facts: Facts, steps: int) -> str:
        """Why its first ``steps`` updates are not those of one process on the global batches; empty: but for rounding they are."""
        return f"{self.name} promises no step of one process"

    def notes(self, facts: Facts, config: Config) -> list[str]:
        """Policies that touch this model, in words, for the plan."""
        return []

    def groups(self, facts: Facts, workers: int) -> list[Group]:
        """Who is joined by a link of their own; the first is all workers."""
        running = facts.running_bytes
        return [Group(WORLD, tuple(range(workers)), sum(facts.gradient_bytes.values()) + running)]

    def neighbours(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        """Pairs of workers, by the name of their channel, whose links it has to know the speed of before it can choose; none, where it would
        choose the same whatever that is."""
        return {}

    def settles(self, facts: Facts, workers: int) -> str:
        """What it chooses once for all workers, for as long as this stays the same; empty: nothing."""
        return ""

    def suited_to(self, facts: Facts, config: Config) -> Pattern:
        """With what is `auto` chosen for this task, the same by every process of a run."""
        return self

    def settle(self, facts: Facts, workers: int, kept: Settled | None) -> Facts:
        """With what it chose: ``kept``, or, of None, what is best by these facts."""
        return facts

    @property
    def tries(self) -> Trials:
        """Whether its ``contenders`` are tried before a run."""
        return "never"

    def contenders(self, facts: Facts, workers: int) -> list[Settled]:
        """What else it might choose, for a trial to decide, the best by these facts first; none: a trial is not asked for."""
        return []

    def name_of(self, contender: Settled) -> str:
        """What one of its ``contenders`` is called in messages."""
        return contender.schedule

    def predict(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str, tried_s: float = 0.0
    ) -> StepPlan | None:
        """How long a step takes; None: it does not say. ``tried_s``: what one has taken in a trial; 0: nobody tried."""
        return None

    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        """How often all workers exchange what they train."""
        return 1.0

    def writer_for(self, rank: int) -> int:
        """Whose part of a checkpoint holds what this rank keeps for itself."""
        return 0

    def keeps(self, workers: int) -> list[Kept]:
        """What it saves that another pattern, or another number of workers, has no place for."""
        return []

    @property
    def goes_by_rate(self) -> bool:
        """It needs to know when the learning rate drops (Facts.rate_drops_at)."""
        return False

    @property
    def wants_momentum(self) -> bool:
        """It would take the momentum of the task's optimizer before its codec (Facts.momentum)."""
        return False

    @property
    def clips(self) -> bool:
        """It bounds the norm of gradients."""
        return False

    def period(self, facts: Facts, config: Config) -> int:
        """Steps from one moment at which all replicas are equal to the next: saving there costs no exchange."""
        return 1

    def pauses_every(self, facts: Facts, config: Config) -> int:
        """At the multiples of this step one more checkpoint changes nothing of the result; 0: there are no such steps."""
        return 1

    def sections(self, events: Iterable[Event]) -> Sequence[Section]:
        """This pattern's own part of the report of a run that it distributed, from the run's events."""
        return ()


def left_behind(saved: Pattern, saved_workers: int, now: Pattern, workers: int) -> list[Kept]:
    """What ``now`` cannot go on with, of what ``saved`` kept."""
    places = {(kept.kind, kept.layout) for kept in now.keeps(workers)}
    return [kept for kept in saved.keeps(saved_workers) if (kept.kind, kept.layout) not in places]
