"""The base class of the model-parallel patterns. This module does not import torch.

Each pattern turns its options into a ``ModelSplit``, which records which worker holds which part of the model. The
``planning`` package uses it to validate the run and to predict traffic, memory and step time.
"""

from __future__ import annotations

import copy
import statistics
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal, Self

from msgspec.structs import replace

from weft.codecs.spec import NONE, parse
from weft.config import Config, PipelineChoice, PipelineKey
from weft.cost import BytesFor
from weft.data.partition import parse as parse_partitioner
from weft.engine.aspects import (
    EXCHANGE_STATE,
    LOOP_S,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Placement,
    Recovery,
    Trials,
    Workload,
)
from weft.engine.facts import Facts
from weft.engine.option_checks import check_clip_norm, check_micro_tokens, check_recompute, why_codec_not_equivalent
from weft.engine.pattern import CommGroup, Pattern, Role
from weft.engine.shapes import MicroBatches, Shapes
from weft.engine.step_options import AUTOCAST, BLOCK_OPTIONS, MICRO_TOKENS, RECOMPUTE_FRACTION
from weft.errors import ConfigError
from weft.internals.feature import Feature
from weft.internals.model_parallel import PIPELINING, SEVERAL_AXES, SHARDING, SPLITTING, TENSOR_PARALLELISM
from weft.patterns.model_parallel.layout import AXES, PIPELINE, SHARDED, MeshLayout
from weft.patterns.model_parallel.planning import compatibility, forecast, from_shapes, offloading, plan_notes
from weft.patterns.model_parallel.planning.facts import ExpertFacts, PipelineFacts, TensorFacts
from weft.patterns.model_parallel.planning.model_split import ModelSplit
from weft.patterns.model_parallel.planning.schedule.choose import describe_schedule
from weft.patterns.model_parallel.planning.schedule.schedules import find
from weft.patterns.model_parallel.planning.schedule_choice import (
    AUTO,
    MICROBATCHES_PER_WORKER,
    PipelineOptions,
    pair_name,
    pairs_of,
)
from weft.patterns.model_parallel.planning.sharding_axis import without_unknown_gathers
from weft.plan import LinkPlan
from weft.utils.arithmetic import ceil_div


@dataclass(frozen=True)
class SplitPattern(Pattern):
    worker: ClassVar[str] = "weft.patterns.model_parallel.worker"
    preflight: ClassVar[str] = "weft.patterns.model_parallel.preflight.learn"
    tier: ClassVar[Literal["beta"]] = "beta"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="sums", splits_model=True, is_synchronous=True, groups_by_length=True
    )

    #: The run's pipeline choice, which ``for_run`` sets. It is not a dataclass field, because fields are options.
    pipeline_choice: ClassVar[PipelineChoice | None] = None

    accumulate: int = field(
        default=1,
        kw_only=True,
        metadata={"doc": "Number of micro-batches per step. More use less memory and give the same result."},
    )
    clip_norm: float | None = field(
        default=None, kw_only=True, metadata={"doc": "Maximum global L2 norm of the averaged gradient."}
    )
    autocast: Literal["none", "bf16", "fp16"] = field(default="none", kw_only=True, metadata={"doc": AUTOCAST})
    recompute: bool | float = field(default=False, kw_only=True, metadata={"doc": RECOMPUTE_FRACTION})
    compile: bool = field(default=False, kw_only=True, metadata={"doc": BLOCK_OPTIONS["compile"]})
    micro_tokens: int | None = field(default=None, kw_only=True, metadata={"doc": MICRO_TOKENS})

    def __post_init__(self) -> None:
        self._at_least_one("accumulate", "no accumulation")
        check_clip_norm(self.clip_norm)
        check_micro_tokens(self.micro_tokens)
        check_recompute(self.recompute)
        if self.compile and self.pipelined.chunks > 1:
            raise ConfigError(
                f"compile=true cannot be used with chunks={self.pipelined.chunks}, because torch.compile skips "
                "recurrent layers and unrolls loops over time. Remove one of the two options."
            )

    def _at_least_one(self, option: str, one_is: str) -> None:
        if (value := getattr(self, option)) < 1:
            raise ConfigError(f"{option}={value} is invalid. Use 1 ({one_is}) or more.")

    @abstractmethod
    def layout(self, workers: int) -> MeshLayout:
        """Return the size of each mesh axis for a run with ``workers`` workers.

        Raise ConfigError if the pattern's options require a different number of workers.
        """

    @property
    def reshard_after_forward(self) -> bool:
        """Whether a block's parameters are freed after its forward pass and gathered again for backward."""
        return True

    @property
    def sequence_parallel(self) -> bool:
        """Whether sequence parallelism is enabled."""
        return False

    @property
    def pipelined(self) -> PipelineOptions:
        """The pipeline options."""
        return PipelineOptions()

    @property
    def codec(self) -> str:
        """The codec for the gradients that data-parallel replicas exchange."""
        return NONE

    @property
    def trial_mode(self) -> Trials:
        return "never"

    def for_run(self, config: Config) -> Self:
        bound = copy.copy(self)
        vars(bound).update(pipeline_choice=config.pipeline_choice)
        return bound

    def split(self, facts: Facts, workers: int) -> ModelSplit:
        choice = self.pipeline_choice
        if choice and choice.key != self.placement.key(facts, workers):  # it was made for an earlier layout
            choice = None
        return ModelSplit(
            facts,
            self.layout(workers),
            pipelined=self.pipelined,
            codec=self.codec,
            reshard_after_forward=self.reshard_after_forward,
            accumulate=self.accumulate,
            choice=choice,
        )

    def split_for(self, facts: Facts, config: Config) -> ModelSplit:
        return self.for_run(config).split(facts, config.workers)

    def roles(self, workers: int) -> tuple[Role, ...]:
        layout = self.layout(workers)
        holds = "its part of the model" if layout.world > layout.data else "the full model"
        return (self.worker_role(workers, f"holds {holds}, trains on its local batch"),)

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        return forecast.groups(self.split(facts, workers))

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return why_codec_not_equivalent(self.codec)

    def torch_features(self, workers: int) -> list[Feature]:
        layout = self.layout(workers)
        is_used = {
            SHARDING: layout.uses(SHARDED),
            TENSOR_PARALLELISM: layout.tensor > 1,
            PIPELINING: layout.pipeline > 1,
            SEVERAL_AXES: sum(map(layout.uses, AXES)) > 1,
        }
        return [*super().torch_features(workers), SPLITTING, *filter(is_used.get, is_used)]

    def check(self, facts: Facts, config: Config) -> None:
        compatibility.check(self.split_for(facts, config), config, self.name, self.autocast)

    def notes(self, facts: Facts, config: Config) -> list[str]:
        notes = plan_notes.notes(self.split_for(facts, config))
        if parse_partitioner(config.partition).fixed and self.workload.num_local_batches(config.workers) == 1:
            notes.append(f"--partition {config.partition} makes a single shard, which all workers train on together.")
        return notes

    @property
    def costs(self) -> SplitCosts:
        return SplitCosts(self)

    @property
    def workload(self) -> SplitWorkload:
        return SplitWorkload(self)

    @property
    def recovery(self) -> SplitRecovery:
        return SplitRecovery(self)

    @property
    def resolver(self) -> SplitResolver:
        return SplitResolver(self)

    @property
    def placement(self) -> SplitPlacement:
        return SplitPlacement(self)


class SplitCosts(CostModel[SplitPattern]):
    def traffic(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        return forecast.link_plans(self.pattern.split_for(facts, config), config, bytes_for, transport)

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return forecast.worker_memory(self.pattern.split(facts, workers), transport)

    def memory_by_rank(self, facts: Facts, config: Config, transport: str) -> list[dict[str, int]]:
        split = self.pattern.split_for(facts, config)
        return split.by_rank(forecast.memory_by_pipeline_rank(split, transport))

    def offloaded_memory(self, facts: Facts, workers: int) -> dict[str, int]:
        return offloading.host_memory(self.pattern.split(facts, workers))

    def least_network_bytes(self, facts: Facts, workers: int) -> int:
        layout = self.pattern.layout(workers)
        return 0 if layout.pipeline * layout.tensor > 1 else forecast.network_bytes(self.pattern.split(facts, workers))

    def state_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """Return the state of the worker with the least room, because it is compared with that room."""
        if self.pattern.layout(workers).pipeline > 1 and PipelineFacts.find(facts) is None:
            # The preflight has not reached the stages, so assume that they divide the model in proportion to the rooms.
            rooms = facts.machines.rooms(workers)
            share = min(rooms) / statistics.fmean(rooms) if all(rooms) else 1.0
            even = forecast.worker_memory(ModelSplit(facts, MeshLayout(sharded=workers)), transport)
            memory = {purpose: round(share * nbytes) for purpose, nbytes in even.items()}
        else:
            memory = forecast.smallest_worker_memory(self.pattern.split(facts, workers), transport)
        del memory["activations"]
        return without_unknown_gathers(memory, facts)

    def activation_bytes(self, facts: Facts) -> int:
        return (TensorFacts.find(facts) or facts.profile).activation_bytes

    def drawback(self, facts: Facts) -> str:
        pipeline = PipelineFacts.find(facts)
        if pipeline and pipeline.why_not_staged and facts.machines.between_hosts:
            return "Each forward pass of its validation would send the whole model over the network."
        return ""

    def rescaled(self, facts: Facts, ratio: float) -> Facts:
        measured = (TensorFacts.find(facts), PipelineFacts.find(facts), ExpertFacts.find(facts))
        return super().rescaled(facts, ratio).with_family(*(each.scaled(ratio) for each in measured if each))

    def with_shapes(self, facts: Facts, shapes: Shapes, config: Config, traced: MicroBatches | None) -> Facts:
        pattern = self.pattern
        layout = pattern.layout(config.workers)
        return from_shapes.with_shapes(facts, shapes, config, layout, pattern.step_options.autocast_dtype, traced)

    def can_predict_time(self, facts: Facts, config: Config) -> bool:
        # The model is untested on GPUs, so only a comparison of layouts uses it there.
        is_wanted = facts.machines.device == "cpu" or config.auto is not None or facts.profile.is_traced
        return is_wanted and facts.profile.step_s > 0

    def local_seconds(self, facts: Facts, config: Config) -> tuple[float, float]:
        passes_s, optimizer_s = super().local_seconds(facts, config)
        if self.pattern.layout(config.workers).offloads:  # the preflight has timed the optimizer on a GPU
            optimizer_s = max(optimizer_s, offloading.optimizer_s(facts))
        return passes_s, optimizer_s

    def pass_seconds(self, facts: Facts, config: Config, unsplit_s: float) -> dict[str, float]:
        return forecast.pass_seconds(self.pattern.split_for(facts, config), unsplit_s)

    def optimizer_share(self, facts: Facts, config: Config, transport: str) -> float:
        # ``step_time`` applies the share to the slowest worker, which may have a small stage.
        split = self.pattern.split_for(facts, config)
        held = zip(split.trainable_bytes_by_pipeline_rank, split.speeds, strict=True)
        return max(nbytes / speed for nbytes, speed in held) * min(split.speeds) / facts.model.trainable_bytes

    def busy_seconds(self, facts: Facts, config: Config, transport: str, examples: Sequence[float]) -> list[float]:
        split = self.pattern.split_for(facts, config)
        crowding = facts.machines.crowding(config.workers)
        if split.chosen is None:
            unsplit = (crowding * self.passes_s(facts, config, count) for count in examples)
            passes = [forecast.pass_seconds(split, seconds)["computing"] for seconds in unsplit]
        else:  # the simulation shares the cores
            full = split.by_rank(split.planner.simulate(split.chosen, speeds=()).busy_s)
            local_batch = config.batch / split.layout.shares
            passes = [seconds * count / local_batch for seconds, count in zip(full, examples, strict=True)]
        _, optimizer_s = self.local_seconds(facts, config)
        held = split.by_rank(split.trainable_bytes_by_pipeline_rank)
        return [
            passes_s + crowding * (LOOP_S + optimizer_s * nbytes / facts.model.trainable_bytes)
            for passes_s, nbytes in zip(passes, held, strict=True)
        ]

    def exchange_s(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, seconds: Mapping[str, float]
    ) -> float:
        split = self.pattern.split_for(facts, config)
        return forecast.exchange_s(split, bytes_for, transport, seconds["computing"])

    def describe_link(self, facts: Facts, config: Config, transport: str) -> str:
        return facts.machines.describe_link()


class SplitWorkload(Workload[SplitPattern]):
    def num_local_batches(self, workers: int) -> int:
        return self.pattern.layout(workers).shares

    def num_stages(self, workers: int) -> int:
        return self.pattern.layout(workers).pipeline

    def splits_batches(self, workers: int) -> bool:
        return super().splits_batches(workers) or self.pattern.layout(workers).pipeline > 1

    def chooses_microbatches(self, workers: int) -> bool:
        return self.pattern.layout(workers).pipeline > 1 and not self.pattern.pipelined.microbatches

    def whole_batch_flags(self, workers: int) -> list[str]:
        flags = super().whole_batch_flags(workers)
        if self.pattern.layout(workers).pipeline > 1 and self.pattern.pipelined.microbatches > 1:
            flags.append("-o microbatches=1")
        return flags

    def planned_microbatches(self, param_bytes: int, config: Config) -> int:
        workers = self.pattern.layout(config.workers).pipeline
        if workers == 1:
            return self.pattern.accumulate
        asked = self.pattern.pipelined
        most = ceil_div(MICROBATCHES_PER_WORKER * workers, asked.chunks)
        # The final number depends on the activations of a local batch (see worthwhile_microbatches).
        is_large = param_bytes >= most * config.grain_bytes * asked.chunks
        return asked.microbatches or (most if is_large else 1)

    def has_microbatches(self, facts: Facts) -> bool:
        return super().has_microbatches(facts) or (self.stage_microbatches(facts) or 1) > 1

    def stage_microbatches(self, facts: Facts) -> int | None:
        pipeline = PipelineFacts.find(facts)
        return pipeline.microbatches if pipeline else None

    def splits_layers(self, workers: int) -> bool:
        layout = self.pattern.layout(workers)
        return layout.tensor > 1 or layout.experts > 1

    def shards_parameters(self, workers: int) -> bool:
        return self.pattern.layout(workers).shards_parameters

    def runs_in_eval_mode(self, facts: Facts) -> bool:
        pipeline = PipelineFacts.find(facts)
        return pipeline is None or pipeline.runs_in_eval_mode

    def why_random_numbers_differ(self, facts: Facts) -> str:
        if ExpertFacts.of(facts).is_random:
            return (
                "The experts use random numbers (dropout), which the worker that holds them draws for all tokens. A "
                "single process cannot reproduce that. Compare without randomness in the experts."
            )
        pipeline = PipelineFacts.find(facts)
        if not (pipeline and pipeline.chunks):
            return ""
        return (
            "The task uses random numbers (dropout), and each pipeline stage draws its own for every time chunk, "
            "which a single process cannot reproduce. Compare without randomness, or with chunks=1."
        )

    def local_batch_of(self, rank: int, workers: int) -> int:
        return self.pattern.layout(workers).local_batch_of(rank)


class SplitRecovery(Recovery[SplitPattern]):
    takes_snapshots = True
    skips_bad_steps = True

    def writer_for(self, rank: int) -> int:
        return rank if self.pattern.codec != NONE else 0

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        if pattern.codec == NONE:
            return []
        of = f"{pattern.codec} of gradients over {pattern.layout(workers)}, {pattern.pipelined}"
        return [ExtraState(EXCHANGE_STATE, of, parse(pattern.codec).dropped("gradients"))]


class SplitResolver(OptionResolver[SplitPattern]):
    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        if (chosen := self.pattern.split_for(facts, config).chosen) is None:
            return {}
        how = "auto" if self.pattern.pipelined.schedule == AUTO else "requested"
        return {"schedule": f"{chosen.words} ({how}: {chosen.why})"}

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        return plan_notes.warnings(self.pattern.split_for(facts, config))


class SplitPlacement(Placement[SplitPattern]):
    @property
    def trial_mode(self) -> Trials:
        return self.pattern.trial_mode

    def links_to_measure(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        split = self.pattern.split_for(facts, config)
        if split.layout.pipeline == 1:
            return {}
        may_be_slow = facts.machines.between_hosts or any(fault.get("step") is None for fault in config.faults)
        if not (config.auto and may_be_slow) and not split.planner.depends_on_link(may_be_slow):
            return {}
        rows = split.layout.groups(PIPELINE)
        return {pair_name(a, b): [(row[a], row[b]) for row in rows] for a, b in pairs_of(split.layout.pipeline)}

    def key(self, facts: Facts, workers: int) -> PipelineKey | None:
        pipeline = PipelineFacts.find(facts)
        if pipeline is None:
            return None
        asked = self.pattern.pipelined
        return PipelineKey(
            layout=str(self.pattern.layout(workers)),
            num_items=len(pipeline.items),
            microbatches=pipeline.microbatches,
            is_by_size=pipeline.is_by_size,
            has_whole_backward=bool(self.pattern.step_options.block_options) or pipeline.is_split_wrong,
            schedule=asked.schedule,
            stages_per_worker=asked.per_worker,
            chunks=asked.chunks,
        )

    def choose(self, facts: Facts, workers: int) -> PipelineChoice | None:
        key = self.key(facts, workers)
        if key is None:
            return None
        return replace(self.pattern.split(facts, workers).planner.best(), key=key)

    def candidates(self, facts: Facts, workers: int) -> list[PipelineChoice]:
        key = self.key(facts, workers)
        if key is None or self.trial_mode == "never":
            return []
        return [replace(each, key=key) for each in self.pattern.split(facts, workers).planner.contenders()]

    def describe(self, contender: PipelineChoice) -> str:
        return describe_schedule(find(contender.schedule), contender.stages_per_worker)
