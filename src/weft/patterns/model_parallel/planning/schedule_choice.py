"""Chooses a pipeline's schedule and stage boundaries from the preflight's measurements.

The launcher chooses, and passes the result to the workers in ``Config.measured``.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from weft.codecs.spec import NONE
from weft.config import Config, PipelineChoice
from weft.cost import GIGABIT, UNMEASURED, LinkSpeed
from weft.engine.facts import LOGITS_GRADIENTS, Facts
from weft.engine.machines import Machines, host_by_rank
from weft.errors import ConfigError
from weft.patterns.model_parallel.layout import PIPELINE, MeshLayout
from weft.patterns.model_parallel.planning.facts import ItemFact, PipelineFacts, TensorFacts
from weft.patterns.model_parallel.planning.schedule.channels import Channel
from weft.patterns.model_parallel.planning.schedule.choose import (
    Partitioner,
    PeakMemory,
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
USABLE_SHARE = 0.95  # of a worker's memory. The rest is headroom for errors of the estimate.
#: The temporaries of accumulating gradients, as a multiple of the largest parameter. One is a new gradient next to the
#: running sum. Two are the optimizer's, which cannot reuse that memory because it is fragmented.
ACCUMULATION_COPIES = 3
#: The most that a CPU worker with sharded parameters holds besides its tensors. It is fitted to a 30M Llama.
OVERHEAD_BYTES = 32 << 20

SCHEDULE: dict[str, Any] = {
    "doc": f"Pipeline schedule: {AUTO} (the one predicted to be fastest), or one of {', '.join(names())}."
}
MICROBATCHES: dict[str, Any] = {
    "doc": f"Number of micro-batches per local batch. 0 selects up to {MICROBATCHES_PER_WORKER} per worker, by size."
}
PER_WORKER: dict[str, Any] = {"doc": "Number of stages on each worker. 0 selects it automatically."}
TRIAL: dict[str, Any] = {
    "doc": (
        "Time a few steps of the most promising schedules before training. With auto, do so if it takes at most 1% "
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


def overhead_bytes(facts: Facts, layout: MeshLayout) -> int:
    """Return what a worker holds besides its tensors."""
    if facts.machines.device != "cpu" or not layout.shards_parameters:
        return 0
    model = facts.model
    return min(OVERHEAD_BYTES, model.param_bytes // 4 - model.trainable_bytes // 8)  # frozen models need more


def least_by_pipeline_rank(values: Sequence[float], layout: MeshLayout) -> tuple[float, ...]:
    """Return the lowest of the workers' ``values`` at each pipeline rank."""
    return tuple(min(values[rank] for rank in layout.ranks_at({PIPELINE: [k]})) for k in range(layout.pipeline))


def rooms_by_pipeline_rank(facts: Facts, layout: MeshLayout) -> tuple[float, ...]:
    """Return the bytes that each pipeline rank has for its tensors, with infinity where that is unknown."""
    return least_by_pipeline_rank([room or math.inf for room in facts.machines.rooms(layout.world)], layout)


def cost_of(item: ItemFact, time_share: float = 1.0, activation_share: float = 1.0) -> Cost:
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
    nbytes: int, config: Config, layout: MeshLayout, chunks: int, rows: float = math.inf, is_neutral: bool = False
) -> int:
    """Return the default number of micro-batches.

    More micro-batches shrink the bubble, but each has a fixed cost. There is therefore at most one per
    ``config.grain_bytes``, four per worker, and as many as the ``rows`` of a local batch's activations justify. The
    work is estimated from sizes instead of times, because the number affects the result. A resumed run keeps its
    number, even if its activations measure differently. Each time chunk counts as a micro-batch.

    Args:
        nbytes: The size of the parameters and of a local batch's activations.
        is_neutral: Whether the number cannot change the loss. There are then at least as many as workers.
    """
    most = math.ceil(MICROBATCHES_PER_WORKER * layout.pipeline / chunks)
    if not config.grain_bytes:
        return most
    key = config.pipeline_choice.key if config.pipeline_choice else None
    if key and key.is_by_size and (key.layout, key.chunks) == (str(layout), chunks):
        return key.microbatches
    pieces = min(nbytes / config.grain_bytes, fastest_microbatches(rows, layout.pipeline))
    if is_neutral:
        pieces = max(pieces, layout.pipeline)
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
    """Ranks the schedules of a layout's pipeline, and simulates them.

    Its methods raise ConfigError if no schedule supports the model and options.
    """

    def __init__(self, facts: Facts, asked: PipelineOptions, layout: MeshLayout, codec: str = NONE) -> None:
        self.facts = facts
        self.asked = asked
        self.workers = layout.pipeline
        self._inputs_at = functools.partial(ScheduleInputs, facts, layout, codec)
        self.inputs = self._inputs_at()

    def best(self) -> PipelineChoice:
        """Return the schedule and stages that are predicted to be fastest."""
        ranked = _rank(self.inputs, self.asked)
        chosen = best(ranked)
        reason = why(ranked).removeprefix(f"{chosen.words}: ")
        return _choice_of(chosen, f"{reason}; {self.facts.machines.describe_named_links()}")

    def contenders(self) -> list[PipelineChoice]:
        """Return the schedules that a trial run should time, or an empty list if no schedule fits in memory.

        The predicted best comes first, followed by the fastest alternatives. The simplest competitive schedule is
        always included, because predictions tend to underrate simple schedules.
        """
        ranked = _rank(self.inputs, self.asked)
        chosen = best(ranked)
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

    def simulate(self, chosen: ChosenPipeline, speeds: Sequence[float]) -> Simulation:
        inputs = self.inputs
        costs = inputs.costs_of(chosen.stages)
        return simulate(chosen.program, costs, inputs.links, action_s=ACTION_S, cores=inputs.cores, speeds=speeds)

    def why_uneven(self, chosen: ChosenPipeline) -> Iterator[str]:
        """Yield a note for each property of the workers that has moved the stage boundaries."""
        inputs = self.inputs
        speeds = inputs.speeds

        def fastest_at(speeds: Sequence[float]) -> tuple[range, ...]:
            unlimited = [math.inf] * self.workers
            return Partitioner(inputs.costs, inputs.pipeline.shares, speeds, unlimited).of(chosen.program)

        if len(set(speeds)) > 1 and chosen.stages != fastest_at(()):
            relative = ", ".join(f"{speed / max(speeds):.0%}" for speed in speeds)
            yield f"The stages are uneven, because the pipeline workers have different speeds ({relative})."
        fastest = fastest_at(speeds)
        memory = PeakMemory.of(chosen.program, inputs.costs_of(fastest), inputs.memory_bytes)
        if memory.load > 1 and chosen.stages != fastest:
            yield f"The stages are uneven, because stages of equal duration would need {memory}."

    def depends_on_link(self, may_be_slow: bool) -> bool:
        """Return whether the choice of schedule depends on the link speed, so that the links are worth measuring.

        This is the case if the best schedule at the assumed speed is more than ``MIN_GAIN`` slower than the best
        schedule at another plausible speed.

        Args:
            may_be_slow: Whether the links may be slower than those within a host.
        """
        assumed = best(self._rank_at(self.inputs.speed))
        same = (assumed.schedule, assumed.stages_per_rank)
        for speed in ANYWHERE if may_be_slow else IN_HOST:
            ranked = self._rank_at(speed)
            as_assumed = next(one for one in ranked if (one.schedule, one.stages_per_rank) == same)
            if as_assumed.step_s > (1 + MIN_GAIN) * best(ranked).step_s:
                return True
        return False

    def _rank_at(self, speed: LinkSpeed) -> list[RankedSchedule]:
        return _rank(self._inputs_at(speed), self.asked)


def _choice_of(ranked: RankedSchedule, why: str) -> PipelineChoice:
    items = [len(stage) for stage in ranked.partition]
    return PipelineChoice(schedule=ranked.schedule.name, stages_per_worker=ranked.stages_per_rank, items=items, why=why)


def pairs_of(workers: int) -> list[tuple[int, int]]:
    """Return the pairs of pipeline ranks that may communicate: adjacent ranks, and the first and last."""
    return sorted({(k, k + 1) for k in range(workers - 1)} | {(0, workers - 1)})


def pair_name(a: int, b: int) -> str:
    return f"{min(a, b)}-{max(a, b)}"


def links_between_gpus(machines: Machines, layout: MeshLayout) -> dict[str, LinkSpeed]:
    """Return the speeds between the stages on several hosts, if only the link of all GPUs is known."""
    if machines.device != "cuda" or not (machines.between_hosts and machines.link):
        return {}
    host_of = host_by_rank(machines.local_groups)
    hosts = [host_of.get(rank) for rank in layout.groups(PIPELINE)[0]]
    pairs = pairs_of(layout.pipeline)
    return {pair_name(a, b): machines.local_link if hosts[a] == hosts[b] else machines.link for a, b in pairs}


class ScheduleInputs:
    """The costs, link speeds and limits that are needed to rank pipeline schedules.

    Instances are hashable, so that rankings can be cached. Blocks are profiled without tensor parallelism. If the run
    uses it, each block's cost is scaled by the factor that was measured for the entire step.

    Args:
        codec: The codec for the gradients that replicas exchange.
        speed: A link speed to use for every link instead of the measured ones.
    """

    def __init__(self, facts: Facts, layout: MeshLayout, codec: str = NONE, speed: LinkSpeed | None = None) -> None:
        machines = facts.machines
        self.pipeline = PipelineFacts.of(facts)
        self.measured = {} if speed else machines.named_links or links_between_gpus(machines, layout)
        self.speed = speed or machines.assumed_link
        self.workers = layout.pipeline
        #: The cores of the pipeline's workers, each of which gets an equal share of its host's.
        self.cores = machines.cores * self.workers / (machines.per_host or self.workers)
        self.speeds = least_by_pipeline_rank(machines.speeds(layout.world), layout)
        self.memory_bytes = tuple(USABLE_SHARE * room for room in rooms_by_pipeline_rank(facts, layout))
        self.costs = _item_costs(facts, layout, codec)
        self._key = (
            tuple(self.costs),
            self.pipeline.microbatches,
            tuple(map(tuple, self.pipeline.shares)),
            self.pipeline.unsplit,
            tuple(self.pipeline.optional),
            self.speed,
            tuple(sorted(self.measured.items())),
            (self.cores, self.speeds, self.memory_bytes),
        )

    def undivided(self) -> list[range]:
        """Group the items so that no group ends in a branch that depends on the batch, such as a vision tower.

        A stage that ends there would often be idle. A branch that exceeds a worker's share of the memory is divided.
        """
        optional = set(self.pipeline.optional)
        state = [cost.state_bytes for cost in self.costs]
        ends = [k + 1 for k in range(len(state)) if k not in optional]
        groups = []
        for group in itertools.starmap(range, itertools.pairwise([0, *ends])):
            fits = sum(state[k] for k in group[:-1]) <= sum(state) / self.workers
            groups += [group] if fits else [range(k, k + 1) for k in group]
        return groups

    def costs_of(self, stages: Sequence[range]) -> list[list[Cost]]:
        """Return the cost of each stage in ``stages``, indexed as ``[chunk][stage]``."""
        return [by_stage(costs, stages) for costs in by_chunk(self.costs, self.pipeline.shares)]

    @property
    def links(self) -> LinkSpeed | Mapping[Channel, LinkSpeed]:
        """The speeds of the links. Unmeasured pairs get the slowest measured speed."""
        if not self.measured:
            return self.speed
        slowest = max(self.measured.values(), key=lambda speed: (speed.latency_s, -speed.bytes_per_s))
        ways = [(a, b, self.measured.get(pair_name(a, b), slowest)) for a, b in pairs_of(self.workers)]
        return {way: speed for a, b, speed in ways for way in ((a, b), (b, a))}

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ScheduleInputs) and self._key == other._key


def _item_costs(facts: Facts, layout: MeshLayout, codec: str) -> list[Cost]:
    """Return the cost of each item on one worker. It covers all memory that the plan of the run counts."""
    pipeline = PipelineFacts.of(facts)
    profile = facts.profile
    optimizer = facts.optimizer
    is_cpu = facts.machines.device == "cpu"

    # The fractions of the measured time and activations that remain on one tensor-parallel worker
    time_share = activation_share = 1.0
    logits_gradients: float = LOGITS_GRADIENTS
    sharded: Collection[str] = ()
    if tensor := TensorFacts.find(facts):
        sharded = set(tensor.parameters)
        time_share = tensor.compute_share(profile, layout.tensor)
        logits_gradients = tensor.logits_gradients(layout.tensor)
        if profile.activation_bytes:
            activation_share = tensor.worker_activation_bytes(profile, layout.tensor) / profile.activation_bytes

    # Copies of each trainable parameter
    state_copies = 2 + optimizer.state_bytes / max(1, facts.model.trainable_bytes)  # with the gradient
    step_copies = optimizer.temporaries.copies if optimizer.state_bytes else 0.0
    exchange_copies = 0
    if layout.data > 1:  # NCCL sums in place. A codec needs a flat buffer and its error feedback.
        exchange_copies = 2 if codec != NONE else int(is_cpu)

    # What a worker needs whichever items it holds
    fixed_bytes = facts.model.buffer_bytes + overhead_bytes(facts, layout)
    if is_cpu and (training := facts.data.indexes.get("training")):
        fixed_bytes += min(training.buffer_bytes, sum(file.size for file in training.files))

    state = [0.0] * len(pipeline.items)
    trained: list[list[float]] = [[] for _ in pipeline.items]
    for p in facts.model.params:
        held = p.nbytes / (layout.tensor if p.name in sharded else 1)
        for k in pipeline.uses[p.name]:
            state[k] += held * (state_copies if p.trainable else 1)
            trained[k].append(held if p.trainable else 0.0)

    backward = [profile.backward_bytes(logits_gradients=0.0) / pipeline.microbatches] * len(pipeline.items)
    backward[-1] = profile.backward_bytes(logits_gradients) / pipeline.microbatches
    return [
        replace(
            cost_of(item, time_share, activation_share),
            state_bytes=state_bytes,
            exchange_bytes=exchange_copies * sum(sizes),
            step_bytes=step_copies * sum(sizes),
            scratch_bytes=fixed_bytes
            + backward_bytes
            + ACCUMULATION_COPIES * max(sizes, default=0.0) * (pipeline.microbatches > 1),
        )
        for item, state_bytes, sizes, backward_bytes in zip(pipeline.items, state, trained, backward, strict=True)
    ]


@functools.lru_cache(maxsize=16)
def _rank(inputs: ScheduleInputs, asked: PipelineOptions) -> list[RankedSchedule]:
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
        ranks=inputs.workers,
        microbatches=inputs.pipeline.microbatches,
        link=inputs.links,
        schedules=among,
        stages_per_rank=(asked.per_worker,) if asked.per_worker else (1, 2),
        speeds=inputs.speeds,
        memory_bytes=inputs.memory_bytes,
        action_s=ACTION_S,
        cores=inputs.cores,
        shares=inputs.pipeline.shares,
    )
    costs = inputs.costs
    if inputs.pipeline.optional and not inputs.pipeline.chunks:
        groups = inputs.undivided()
        with suppress(ConfigError):  # too few groups
            ranked = rank([total(costs[k] for k in group) for group in groups])
            if ranked[0].fits:
                return [replace(one, partition=items_of(one.partition, groups)) for one in ranked]
    return rank(costs)


def items_of(partition: Sequence[range], groups: Sequence[range]) -> tuple[range, ...]:
    """Convert a partition of ``groups`` to one of their items."""
    return tuple(range(groups[stage.start].start, groups[stage.stop - 1].stop) for stage in partition)
