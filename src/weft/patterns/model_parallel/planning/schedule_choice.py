"""Chooses a pipeline's schedule and stage boundaries from the preflight's measurements.

The launcher chooses, and passes the result to the workers in ``Config.measured``.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from weft.codecs.selection import format_size
from weft.config import Config, PipelineChoice
from weft.cost import GIGABIT, UNMEASURED, LinkSpeed
from weft.engine.facts import Facts
from weft.errors import ConfigError
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.planning.facts import ItemFact, PipelineFacts, TensorFacts
from weft.patterns.model_parallel.planning.schedule.channels import Channel
from weft.patterns.model_parallel.planning.schedule.choose import (
    RankedSchedule,
    best,
    describe_schedule,
    rank_schedules,
    why,
)
from weft.patterns.model_parallel.planning.schedule.costs import Cost, by_chunk, by_stage, total
from weft.patterns.model_parallel.planning.schedule.lower_bound import sequential_s
from weft.patterns.model_parallel.planning.schedule.schedules import Program, find, names, program
from weft.patterns.model_parallel.planning.schedule.simulate import Simulation, peak_activations, simulate

AUTO = "auto"
CHANNEL = "stage "  # prefix of the names of channel groups
#: Plausible link speeds from worst to best, within one host (IN_HOST) and between hosts (ANYWHERE).
IN_HOST = (LinkSpeed(1e-3, 3e8), UNMEASURED, LinkSpeed(10e-6, 1e10))
#: A trial times at most MAX_CANDIDATES schedules, each predicted to be at most MAX_SLOWDOWN slower than the best.
#: Predictions can be off by that much on a slow link.
MAX_CANDIDATES = 6
MAX_SLOWDOWN = 0.30
MIN_GAIN = 0.05  # links are measured only if that could save more than this fraction of a step
ANYWHERE = (LinkSpeed(0.2, 1e5), LinkSpeed(1e-3, 1e7), GIGABIT, LinkSpeed(10e-6, 1e11))
MICROBATCHES_PER_WORKER = 4  # the default for large models, which keeps the bubble below 20%
#: A micro-batch reads all weights and adds to all gradients, which takes a CPU as long as this many more rows would.
FIXED_ROWS = 32
ACTION_S = 0.4e-3  # CPU time to enter a stage and to handle its messages, per forward or backward pass

SCHEDULE: dict[str, Any] = {
    "doc": f"Pipeline schedule: {AUTO} (the one predicted to be fastest), or one of {', '.join(names())}."
}
MICROBATCHES: dict[str, Any] = {
    "doc": f"Number of micro-batches per local batch. 0 selects up to {MICROBATCHES_PER_WORKER} per worker, by size."
}
PER_WORKER: dict[str, Any] = {"doc": "Number of stages on each worker. 0 selects it automatically."}
TRIAL: dict[str, Any] = {
    "doc": (
        "Time a few steps of the most promising schedules before training. With auto, do so if it takes less than 5% "
        "of the run."
    )
}
CHUNKS: dict[str, Any] = {
    "doc": (
        "Number of time chunks per sequence, which lets the layers of a recurrent model run concurrently. 1 disables "
        "chunking."
    )
}


class PipelineOptions(NamedTuple):
    """The options of a pipeline, as the user set them."""

    schedule: str = AUTO
    microbatches: int = 0
    per_worker: int = 0
    chunks: int = 1
    tensor: int = 1  # tensor-parallel degree within a stage


class ChosenPipeline(NamedTuple):
    """The schedule and stages chosen for a run."""

    program: Program
    stages: tuple[range, ...]  # the items of each stage
    words: str  # the schedule's display name
    activation_bytes: tuple[float, ...]  # peak, by pipeline rank
    why: str

    def workers_of(self, items: Sequence[int]) -> set[int]:
        """Return the pipeline ranks that run the model parts with the indices ``items``."""
        return {self.worker_of(item) for item in items}

    def worker_of(self, item: int) -> int:
        """Return the pipeline rank that runs the model part with the index ``item``."""
        return next(rank for rank, items in zip(self.program.placement, self.stages, strict=True) if item in items)


def channel_name(sender: int, receiver: int) -> str:
    """Return the group name of the channel from ``sender`` to ``receiver``."""
    return f"{CHANNEL}{sender}>{receiver}"


def min_step_s(facts: PipelineFacts) -> float:
    """Return a lower bound on the compute time of a recurrent model's step, regardless of the number of workers.

    Return 0 if the model is not recurrent.
    """
    costs = by_chunk([cost_of(item) for item in facts.items], facts.shares)
    return sequential_s(costs, facts.microbatches) if facts.recurrent else 0.0


def cost_of(item: ItemFact, state_bytes: float = 0.0, time_share: float = 1.0, activation_share: float = 1.0) -> Cost:
    """Convert the measurements in ``item`` to a ``Cost``.

    Args:
        time_share: The factor by which to scale the times.
        activation_share: The factor by which to scale the activation memory.
    """
    return Cost(
        forward_s=time_share * item.forward_s,
        input_gradient_s=time_share * item.input_gradient_s,
        weight_gradient_s=time_share * item.weight_gradient_s,
        split_s=time_share * item.split_s,
        output_bytes=item.output_bytes,
        activation_bytes=activation_share * item.activation_bytes,
        state_bytes=state_bytes,
    )


def check_pipeline_options(asked: PipelineOptions, accumulate: int) -> None:
    if asked.schedule != AUTO:
        find(asked.schedule).stages_per_rank(asked.per_worker)
    for option, value in (("microbatches", asked.microbatches), ("stages_per_worker", asked.per_worker)):
        if value < 0:
            raise ConfigError(f"{option}={value} is invalid. Use 1 or more, or 0 to select it automatically.")
    if asked.chunks != 1:
        program("gpipe" if asked.schedule == AUTO else asked.schedule, 1, 1, chunks=asked.chunks)
    if accumulate > 1:
        raise ConfigError(
            f"accumulate={accumulate} is not supported in a pipeline, which has its own micro-batches. Use -o "
            f"microbatches={accumulate}."
        )


def worthwhile_microbatches(
    nbytes: int, config: Config, layout: MeshLayout, chunks: int, rows: float = math.inf
) -> int:
    """Return the default number of micro-batches.

    More micro-batches shrink the bubble, but each has a fixed cost. There is therefore at most one per
    ``config.grain_bytes``, four per worker, and as many as the ``rows`` of a local batch's activations justify. The
    work is estimated from sizes instead of times, because the number affects the result. A resumed run keeps its
    number, even if its activations measure differently. Each time chunk counts as a micro-batch.

    Args:
        nbytes: The size of the parameters and of a local batch's activations.
    """
    most = math.ceil(MICROBATCHES_PER_WORKER * layout.pipeline / chunks)
    if not config.grain_bytes:
        return most
    key = config.pipeline_choice.key if config.pipeline_choice else None
    if key and key.is_by_size and (key.layout, key.chunks) == (str(layout), chunks):
        return key.microbatches
    pieces = min(nbytes / config.grain_bytes, fastest_microbatches(rows, layout.pipeline))
    if rows < math.inf and pieces > layout.pipeline:  # interleaved schedules need full rounds
        pieces = layout.pipeline * math.ceil(pieces / layout.pipeline)
    return min(math.ceil(pieces / chunks), most)


def fastest_microbatches(rows: float, workers: int) -> int:
    """Return the number of micro-batches that balances the bubble against their fixed cost.

    It is a multiple of ``workers``.
    """

    def step_time(count: int) -> float:
        return (count + workers - 1) * (rows / count + FIXED_ROWS)

    # A tie, as for unknown rows, goes to the largest count.
    return min(range(MICROBATCHES_PER_WORKER * workers, 0, -workers), key=step_time)


def num_microbatches(asked: PipelineOptions, default: int, share: int, least: int = 1) -> int:
    """Return the number of micro-batches to split a local batch into.

    Args:
        default: The number to use if the user did not set ``microbatches`` and there are enough examples.
        share: The number of examples in the local batch.
        least: The minimum number of examples per micro-batch. It is ignored if the user set ``microbatches``.
    """
    if asked.microbatches > share:
        raise ConfigError(
            f"microbatches={asked.microbatches} is more than the {share} examples in a local batch. Use at most "
            f"{share}, or a larger --batch."
        )
    return asked.microbatches or min(default, max(1, share // least))


class PipelinePlanner:
    """Ranks the schedules of a pipeline of ``workers`` workers, and simulates them.

    Its methods raise ConfigError if no schedule supports the model and options.
    """

    def __init__(self, facts: Facts, asked: PipelineOptions, workers: int) -> None:
        self.facts = facts
        self.asked = asked
        self.workers = workers
        self.inputs = ScheduleInputs(facts, asked)

    def best(self) -> PipelineChoice:
        """Return the schedule and stages that are predicted to be fastest."""
        ranked = _rank(self.inputs, self.asked, self.workers)
        return _choice_of(_best(ranked), f"{_why(ranked)}; {self.facts.machines.describe_named_links()}")

    def contenders(self) -> list[PipelineChoice]:
        """Return the schedules that a trial run should time, or an empty list if no schedule fits in memory.

        The predicted best comes first, followed by the fastest alternatives. The simplest competitive schedule is
        always included, because predictions tend to underrate simple schedules.
        """
        ranked = _rank(self.inputs, self.asked, self.workers)
        chosen = _best(ranked)
        if not chosen.fits:
            return []
        near = [one for one in ranked if one.fits and one.step_s <= (1 + MAX_SLOWDOWN) * chosen.step_s]
        distinct: dict[Any, RankedSchedule] = {}
        for one in (chosen, *near):
            distinct.setdefault((one.predicted.program.actions, one.partition), one)
        near = list(distinct.values())
        simplest = min(near, key=lambda one: one.simplicity)
        among = near[:MAX_CANDIDATES]
        if all(one is not simplest for one in among):
            among[-1] = simplest
        return [_choice_of(one, self.facts.machines.describe_named_links()) for one in among]

    def expand(self, choice: PipelineChoice) -> ChosenPipeline:
        """Return the actions and stages that ``choice`` stands for."""
        schedule = find(choice.schedule)
        microbatches = self.inputs.pipeline.microbatches
        actions = program(schedule, self.workers, microbatches, choice.stages_per_worker, self.asked.chunks)
        ends = itertools.accumulate(choice.items, initial=0)
        stages = tuple(itertools.starmap(range, itertools.pairwise(ends)))
        return ChosenPipeline(
            program=actions,
            stages=stages,
            words=describe_schedule(schedule, choice.stages_per_worker),
            activation_bytes=peak_activations(actions, self.inputs.costs_of(stages)),
            why=choice.why,
        )

    def simulate(self, chosen: ChosenPipeline) -> Simulation:
        inputs = self.inputs
        costs = inputs.costs_of(chosen.stages)
        links = inputs.links(self.workers)
        return simulate(chosen.program, costs, links, action_s=ACTION_S, cores=inputs.cores_of(self.workers))

    def depends_on_link(self, may_be_slow: bool) -> bool:
        """Return whether the choice of schedule depends on the link speed, so that the links are worth measuring.

        This is the case if the best schedule at the assumed speed is more than ``MIN_GAIN`` slower than the best
        schedule at another plausible speed.

        Args:
            may_be_slow: Whether the links may be slower than those within a host.
        """
        assumed = _best(self._rank_at(self.inputs.speed))
        same = (assumed.schedule, assumed.stages_per_rank)
        for speed in ANYWHERE if may_be_slow else IN_HOST:
            ranked = self._rank_at(speed)
            as_assumed = next(one for one in ranked if (one.schedule, one.stages_per_rank) == same)
            if as_assumed.step_s > (1 + MIN_GAIN) * _best(ranked).step_s:
                return True
        return False

    def _rank_at(self, speed: LinkSpeed) -> list[RankedSchedule]:
        return _rank(ScheduleInputs(self.facts, self.asked, speed), self.asked, self.workers)


def _choice_of(ranked: RankedSchedule, why: str) -> PipelineChoice:
    items = [len(stage) for stage in ranked.partition]
    return PipelineChoice(schedule=ranked.schedule.name, stages_per_worker=ranked.stages_per_rank, items=items, why=why)


def _best(ranked: Sequence[RankedSchedule]) -> RankedSchedule:
    """Return the best schedule that fits in memory. If no schedule fits, return the one that needs the least memory.

    Memory use is only an estimate, so exceeding the limit is not an error here.
    """
    return best(ranked) if any(one.fits for one in ranked) else min(ranked, key=lambda one: max(one.memory_bytes))


def _why(ranked: Sequence[RankedSchedule]) -> str:
    one = _best(ranked)
    if one.fits:
        return why(ranked).removeprefix(f"{one.words}: ")
    return (
        f"closest to the limit of {format_size(one.allowed_bytes)} per worker, at {format_size(max(one.memory_bytes))}"
    )


def pairs_of(workers: int) -> list[tuple[int, int]]:
    """Return the pairs of pipeline ranks that may communicate: adjacent ranks, and the first and last."""
    return sorted({(k, k + 1) for k in range(workers - 1)} | {(0, workers - 1)})


def pair_name(a: int, b: int) -> str:
    return f"{min(a, b)}-{max(a, b)}"


class ScheduleInputs:
    """The costs, link speeds and limits that are needed to rank pipeline schedules.

    Instances are hashable, so that rankings can be cached. Blocks are profiled without tensor parallelism. If the run
    uses it, each block's cost is scaled by the factor that was measured for the entire step.

    Args:
        speed: A link speed to use for every link instead of the measured ones.
    """

    def __init__(self, facts: Facts, asked: PipelineOptions, speed: LinkSpeed | None = None) -> None:
        machines = facts.machines
        self.pipeline = PipelineFacts.of(facts)
        self.measured = {} if speed else machines.named_links
        self.speed = speed or machines.assumed_link
        self.cores = machines.cores
        self.per_host = machines.per_host
        self.memory_bytes = min(machines.rooms(len(machines.workers))) or math.inf

        #: The fractions of the measured time and activations that remain on one tensor-parallel worker.
        self.time_share = 1.0
        self.activation_share = 1.0
        sharded: Collection[str] = ()
        if tensor := TensorFacts.find(facts):
            profile = facts.profile
            sharded = set(tensor.parameters)
            self.time_share = tensor.compute_share(profile, asked.tensor)
            if profile.activation_bytes:
                self.activation_share = tensor.worker_activation_bytes(profile, asked.tensor) / profile.activation_bytes

        copies = 2 + facts.optimizer.state_bytes / max(1, facts.model.trainable_bytes)  # with the gradient
        self.state = [0.0] * len(self.pipeline.items)
        for p in facts.model.params:
            held = p.nbytes / (asked.tensor if p.name in sharded else 1)
            for k in self.pipeline.uses[p.name]:
                self.state[k] += held * (copies if p.trainable else 1)
        self._key = (
            tuple(map(str, self.pipeline.items)),
            self.pipeline.microbatches,
            tuple(map(tuple, self.pipeline.shares)),
            self.pipeline.unsplit,
            tuple(self.pipeline.optional),
            tuple(self.state),
            (self.time_share, self.activation_share),
            self.speed,
            tuple(sorted(self.measured.items())),
            (self.cores, self.per_host, self.memory_bytes),
        )

    @property
    def costs(self) -> list[Cost]:
        states = zip(self.pipeline.items, self.state, strict=True)
        return [cost_of(item, state, self.time_share, self.activation_share) for item, state in states]

    def undivided(self, workers: int) -> list[range]:
        """Group the items so that no group ends in a branch that depends on the batch, such as a vision tower.

        A stage that ends there would often be idle. A branch that exceeds a worker's share of the memory is divided.
        """
        optional = set(self.pipeline.optional)
        ends = [k + 1 for k in range(len(self.state)) if k not in optional]
        groups = []
        for group in itertools.starmap(range, itertools.pairwise([0, *ends])):
            fits = sum(self.state[k] for k in group[:-1]) <= sum(self.state) / workers
            groups += [group] if fits else [range(k, k + 1) for k in group]
        return groups

    def costs_of(self, stages: Sequence[range]) -> list[list[Cost]]:
        """Return the cost of each stage in ``stages``, indexed as ``[chunk][stage]``."""
        return [by_stage(costs, stages) for costs in by_chunk(self.costs, self.pipeline.shares)]

    def links(self, workers: int) -> LinkSpeed | Mapping[Channel, LinkSpeed]:
        """Return the link speeds for a pipeline of ``workers``. Unmeasured pairs get the slowest measured speed."""
        if not self.measured:
            return self.speed
        slowest = max(self.measured.values(), key=lambda speed: (speed.latency_s, -speed.bytes_per_s))
        ways = [(a, b, self.measured.get(pair_name(a, b), slowest)) for a, b in pairs_of(workers)]
        return {way: speed for a, b, speed in ways for way in ((a, b), (b, a))}

    def cores_of(self, workers: int) -> float:
        """Return the number of CPU cores available to a pipeline of ``workers`` workers.

        Each worker is assumed to get an equal share of its host's cores.
        """
        return self.cores * workers / (self.per_host or workers)

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ScheduleInputs) and self._key == other._key


@functools.lru_cache(maxsize=16)
def _rank(inputs: ScheduleInputs, asked: PipelineOptions, workers: int) -> list[RankedSchedule]:
    among: tuple[str, ...] = () if asked.schedule == AUTO else (asked.schedule,)
    if inputs.pipeline.unsplit:
        usable = tuple(name for name in names() if not find(name).splits_backward)
        if among and find(asked.schedule).splits_backward:
            raise ConfigError(
                f"schedule={asked.schedule} computes input and weight gradients separately, which PyTorch cannot do "
                f"for this model ({inputs.pipeline.unsplit}). Use -o schedule={AUTO}, or one of {', '.join(usable)}."
            )
        among = among or usable
    rank = functools.partial(
        rank_schedules,
        ranks=workers,
        microbatches=inputs.pipeline.microbatches,
        link=inputs.links(workers),
        schedules=among,
        stages_per_rank=(asked.per_worker,) if asked.per_worker else (1, 2),
        memory_bytes=inputs.memory_bytes,
        action_s=ACTION_S,
        cores=inputs.cores_of(workers),
        shares=inputs.pipeline.shares,
    )
    costs = inputs.costs
    if inputs.pipeline.optional and not inputs.pipeline.chunks:
        groups = inputs.undivided(workers)
        with suppress(ConfigError):  # too few groups
            ranked = rank([total(costs[k] for k in group) for group in groups])
            if ranked[0].fits:
                return [replace(one, partition=items_of(one.partition, groups)) for one in ranked]
    return rank(costs)


def items_of(partition: Sequence[range], groups: Sequence[range]) -> tuple[range, ...]:
    """Convert a partition of ``groups`` to one of their items."""
    return tuple(range(groups[stage.start].start, groups[stage.stop - 1].stop) for stage in partition)
