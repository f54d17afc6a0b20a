"""A pattern says how a task is distributed: five answers, its roles, and what it asks of the model. No torch here."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.codecs.spec import NONE
from weft.comm.link import WORLD
from weft.config import Settled
from weft.errors import ConfigError, Incompatible
from weft.patterns.facts import Facts
from weft.plan import LinkPlan, StepPlan

if TYPE_CHECKING:
    from weft.config import Config
    from weft.events import Event
    from weft.patterns.report_sections import Section
    from weft.task import Task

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

    def has_microbatches(self, facts: Facts) -> bool:
        """Whether a worker calls the task's loss several times in a step."""
        return self.accumulates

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

    def epochs_in(self, updates: int, examples: int, facts: Facts, config: Config) -> float:
        """Passes that so many updates make over a training set of so many examples, whose last batch may be smaller."""
        batches = updates * self.examples_per_update(facts, config) / config.batch
        return batches / config.steps_per_epoch(examples)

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
