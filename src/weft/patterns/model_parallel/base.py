"""The base class of the model-parallel patterns. This module does not import torch.

Each pattern turns its options into a ``ModelSplit``, which records which worker holds which part of the model. The
``planning`` package uses it to validate the run and to predict traffic, memory and step time.
"""

from __future__ import annotations

import contextlib
import dataclasses
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import msgspec

from weft.codecs.spec import NONE, parse
from weft.config import Config, PipelineChoice
from weft.cost import BytesFor
from weft.data.partition import parse as parse_partitioner
from weft.engine.aspects import (
    EXCHANGE_STATE,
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
from weft.engine.option_checks import check_clip_norm, check_micro_tokens, why_codec_not_equivalent
from weft.engine.pattern import CommGroup, Pattern, Role
from weft.engine.step_options import AUTOCAST, BLOCK_OPTIONS, MICRO_TOKENS
from weft.errors import ConfigError
from weft.internals.feature import Feature
from weft.internals.model_parallel import PIPELINING, SEVERAL_AXES, SHARDING, SPLITTING, TENSOR_PARALLELISM
from weft.patterns.model_parallel.layout import AXES, DATA, PIPELINE, TENSOR, MeshLayout
from weft.patterns.model_parallel.planning import compatibility, plan_notes
from weft.patterns.model_parallel.planning.memory_forecast import worker_memory
from weft.patterns.model_parallel.planning.model_split import ModelSplit
from weft.patterns.model_parallel.planning.schedule.choose import describe_schedule
from weft.patterns.model_parallel.planning.schedule.schedules import find
from weft.patterns.model_parallel.planning.schedule_choice import (
    AUTO,
    MICROBATCHES_PER_WORKER,
    ChosenPipeline,
    PipelineOptions,
    choose,
    contenders,
    goes_by_link,
    pair_name,
    pairs_of,
)
from weft.patterns.model_parallel.planning.step_time_model import step_plan
from weft.patterns.model_parallel.planning.step_traffic import link_plans, network_bytes
from weft.patterns.model_parallel.planning.worker_groups import groups
from weft.plan import LinkPlan, StepPlan

DEGREES = ("degree", "stages", "replicas", *AXES)  # options that count workers


@dataclass(frozen=True)
class SplitPattern(Pattern):
    worker: ClassVar[str] = "weft.patterns.model_parallel.worker"
    preflight: ClassVar[str] = "weft.patterns.model_parallel.preflight.learn"
    tier: ClassVar[Literal["beta"]] = "beta"
    capabilities: ClassVar[Capabilities] = Capabilities(splits_model=True, is_synchronous=True, groups_by_length=True)

    accumulate: int = field(
        default=1,
        kw_only=True,
        metadata={"doc": "Number of micro-batches per step. More use less memory and give the same result."},
    )
    clip_norm: float | None = field(
        default=None, kw_only=True, metadata={"doc": "Maximum global L2 norm of the averaged gradient."}
    )
    autocast: Literal["none", "bf16", "fp16"] = field(default="none", kw_only=True, metadata={"doc": AUTOCAST})
    recompute: bool = field(default=False, kw_only=True, metadata={"doc": BLOCK_OPTIONS["recompute"]})
    compile: bool = field(default=False, kw_only=True, metadata={"doc": BLOCK_OPTIONS["compile"]})
    micro_tokens: int | None = field(default=None, kw_only=True, metadata={"doc": MICRO_TOKENS})

    def __post_init__(self) -> None:
        self._at_least_one("accumulate", "no accumulation")
        check_clip_norm(self.clip_norm)
        check_micro_tokens(self.micro_tokens)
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

    def split(self, facts: Facts, workers: int) -> ModelSplit:
        layout = self.layout(workers)
        return ModelSplit(facts, layout, self.pipelined, self.codec, self.reshard_after_forward, self.accumulate)

    def roles(self, workers: int) -> tuple[Role, ...]:
        layout = self.layout(workers)
        holds = "its part of the model" if layout.world > layout.data else "the full model"
        return (self.worker_role(workers, f"holds {holds}, trains on its local batch"),)

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        return groups(self.split(facts, workers))

    def chosen(self, facts: Facts, workers: int) -> ChosenPipeline | None:
        """Return the chosen pipeline schedule and stages, or None if there is no pipeline."""
        return self.split(facts, workers).chosen

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return why_codec_not_equivalent(self.codec)

    def torch_features(self, workers: int) -> list[Feature]:
        layout = self.layout(workers)
        is_used = {
            SHARDING: layout.sharded > 1,
            TENSOR_PARALLELISM: layout.tensor > 1,
            PIPELINING: layout.pipeline > 1,
            SEVERAL_AXES: sum(getattr(layout, axis) > 1 for axis in AXES) > 1,
        }
        return [*super().torch_features(workers), SPLITTING, *filter(is_used.get, is_used)]

    def check(self, facts: Facts, config: Config) -> None:
        compatibility.check(self.split(facts, config.workers), config, self.name, self.autocast)

    def _halves(self, workers: int) -> Iterator[tuple[SplitPattern, list[str]]]:
        """Yield variants of this pattern that run on half as many workers, for the plan to suggest as alternatives.

        Each variant comes with the changed options, as ``name=value`` strings. Nothing is yielded if ``workers`` is odd
        or less than 4.
        """
        if workers % 2 or workers < 4:
            return
        changes = [{}, *({name: n // 2} for name, n in vars(self).items() if name in DEGREES and n and n % 2 == 0)]
        for change in changes:
            if change.get(TENSOR) == 1 and self.sequence_parallel:
                change = {**change, "sequence": False}
            if change.get(PIPELINE) == 1:
                change = {**change, "trial": "auto"}
                if self.layout(workers).outermost == PIPELINE:
                    change["outermost"] = DATA
            with contextlib.suppress(ConfigError):
                pattern = dataclasses.replace(self, **change)
                pattern.layout(workers // 2)
                yield pattern, [f"{name}={str(value).lower()}" for name, value in change.items()]

    def notes(self, facts: Facts, config: Config) -> list[str]:
        notes = plan_notes.notes(self.split(facts, config.workers))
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
        return link_plans(self.pattern.split(facts, config.workers), config, bytes_for, transport)

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return worker_memory(self.pattern.split(facts, workers), transport)

    def least_network_bytes(self, facts: Facts, workers: int) -> int:
        layout = self.pattern.layout(workers)
        return 0 if layout.pipeline * layout.tensor > 1 else network_bytes(self.pattern.split(facts, workers))

    def step_time(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, tried_s: float = 0.0
    ) -> StepPlan | None:
        pattern = self.pattern
        if not facts.step_s or (facts.device != "cpu" and not config.auto):  # the model is untested on GPUs
            return None
        halves = (
            (half.split(facts, config.workers // 2), pattern.name, use) for half, use in pattern._halves(config.workers)
        )
        return step_plan(pattern.split(facts, config.workers), halves, bytes_for, transport, tried_s)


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
        most = -(-MICROBATCHES_PER_WORKER * workers // asked.chunks)
        # The final number depends on the activations of a local batch (see worthwhile_microbatches).
        is_large = param_bytes >= most * config.grain_bytes * asked.chunks
        return asked.microbatches or (most if is_large else 1)

    def has_microbatches(self, facts: Facts) -> bool:
        return super().has_microbatches(facts) or (facts.pipeline is not None and facts.pipeline.microbatches > 1)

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
        if (chosen := self.pattern.chosen(facts, config.workers)) is None:
            return {}
        how = "auto" if self.pattern.pipelined.schedule == AUTO else "requested"
        return {"schedule": f"{chosen.words} ({how}: {chosen.why})"}

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        return plan_notes.warnings(self.pattern.split(facts, config.workers))


class SplitPlacement(Placement[SplitPattern]):
    @property
    def trial_mode(self) -> Trials:
        return self.pattern.trial_mode

    def links_to_measure(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        layout = self.pattern.layout(config.workers)
        asked = self.pattern.pipelined
        far = facts.between_hosts or any(fault.get("step") is None for fault in config.faults)
        if layout.pipeline == 1 or not ((config.auto and far) or goes_by_link(facts, asked, layout.pipeline, far)):
            return {}
        rows = layout.groups(PIPELINE)
        return {pair_name(a, b): [(row[a], row[b]) for row in rows] for a, b in pairs_of(layout.pipeline)}

    def key(self, facts: Facts, workers: int) -> str:
        if facts.pipeline is None:
            return ""
        asked = self.pattern.pipelined
        pipeline = facts.pipeline
        is_whole = self.pattern.step_options.block_options or pipeline.is_split_wrong
        return (
            f"{self.pattern.layout(workers)}, {len(pipeline.items)} parts, "
            f"{pipeline.microbatches} micro-batches{' by size' if pipeline.is_by_size else ''}, "
            f"{'whole backward passes, ' if is_whole else ''}"
            f"schedule={asked.schedule}, stages_per_worker={asked.per_worker}, chunks={asked.chunks}"
        )

    def choose(self, facts: Facts, workers: int, kept: PipelineChoice | None) -> Facts:
        if facts.pipeline is None:
            return facts
        if kept is None:
            chosen = choose(facts, self.pattern.pipelined, self.pattern.layout(workers).pipeline)
            kept = PipelineChoice(
                of=self.key(facts, workers),
                schedule=chosen.program.schedule,
                stages_per_worker=chosen.program.stages_per_rank,
                items=[len(items) for items in chosen.stages],
                why=chosen.why,
            )
        return msgspec.structs.replace(facts, pipeline=msgspec.structs.replace(facts.pipeline, settled=kept))

    def candidates(self, facts: Facts, workers: int) -> list[PipelineChoice]:
        if facts.pipeline is None or self.trial_mode == "never":
            return []
        return contenders(
            facts, self.pattern.pipelined, self.pattern.layout(workers).pipeline, self.key(facts, workers)
        )

    def describe(self, contender: PipelineChoice) -> str:
        return describe_schedule(find(contender.schedule), contender.stages_per_worker)
