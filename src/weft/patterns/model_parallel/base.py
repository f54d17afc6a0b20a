"""What the patterns that split a model have in common: their options, and how workers stand on the axes of a mesh. No torch here.

A pattern describes its split as a ModelSplit. Forecasts, checks and notes of the plan are made from that, each in a file of its own.
"""

from __future__ import annotations

import contextlib
import dataclasses
from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Literal

import msgspec

from weft.codecs.spec import NONE, parse
from weft.config import Settled
from weft.errors import ConfigError
from weft.patterns.base import HELD_BACK, Group, Kept, Pattern, Role, check_clip_norm, differs_by
from weft.patterns.facts import Facts
from weft.patterns.model_parallel.device_mesh import AXES, PIPELINE, TENSOR, Layout
from weft.patterns.model_parallel.forecast import compatibility, plan_notes
from weft.patterns.model_parallel.forecast.memory_forecast import worker_memory
from weft.patterns.model_parallel.forecast.model_split import ModelSplit
from weft.patterns.model_parallel.forecast.step_time_model import step_plan
from weft.patterns.model_parallel.forecast.step_traffic import BytesFor, link_plans
from weft.patterns.model_parallel.forecast.worker_groups import groups
from weft.patterns.model_parallel.pipeline.schedule.choose import in_words
from weft.patterns.model_parallel.pipeline.schedule.schedules import find
from weft.patterns.model_parallel.pipeline.schedule_choice import (
    AUTO,
    Chosen,
    Pipelined,
    choose,
    contenders,
    goes_by_link,
    pair_name,
    pairs_of,
)
from weft.plan import LinkPlan, StepPlan

if TYPE_CHECKING:
    from weft.config import Config


DEGREES = ("degree", "stages", "replicas", *AXES)  # options that count workers


@dataclass(frozen=True)
class SplitPattern(Pattern):
    worker: ClassVar[str] = "weft.patterns.model_parallel.worker"
    preflight: ClassVar[str] = "weft.patterns.model_parallel.preflight"
    splits: ClassVar[bool] = True
    on_gpus: ClassVar[bool] = False
    tier: ClassVar[Literal["beta"]] = "beta"

    accumulate: int = field(
        default=1, kw_only=True, metadata={"doc": "micro-batches per step: less memory, same result"}
    )
    clip_norm: float | None = field(
        default=None, kw_only=True, metadata={"doc": "largest global L2 norm of the averaged gradient"}
    )
    autocast: Literal["none", "bf16"] = field(
        default="none", kw_only=True, metadata={"doc": "compute in bfloat16 where torch holds it safe"}
    )

    def __post_init__(self) -> None:
        self._at_least_one("accumulate", "no accumulation")
        check_clip_norm(self.clip_norm)

    def _at_least_one(self, option: str, one_is: str) -> None:
        if (value := getattr(self, option)) < 1:
            raise ConfigError(f"{option}={value} is not possible: 1 ({one_is}) or more.")

    @abstractmethod
    def layout(self, workers: int) -> Layout:
        """ConfigError if this many workers cannot stand so."""

    @property
    def gathers_twice(self) -> bool:
        """Whether parameters of a block are freed between its forward and backward."""
        return True

    @property
    def spreads(self) -> bool:
        """Whether activations between cut matrices are in parts, too (sequence parallelism)."""
        return False

    @property
    def pipelined(self) -> Pipelined:
        """What was asked of the pipeline."""
        return Pipelined()

    @property
    def codec(self) -> str:
        """Compresses the gradients that copies of a part exchange."""
        return NONE

    def split(self, facts: Facts, workers: int) -> ModelSplit:
        layout = self.layout(workers)
        return ModelSplit(facts, layout, self.pipelined, self.codec, self.gathers_twice, self.accumulate)

    # -- workers

    def roles(self, workers: int) -> tuple[Role, ...]:
        layout = self.layout(workers)
        holds = "its part of the model" if layout.world > layout.data else "the whole model"
        return (self.trains(workers, f"holds {holds}, trains on its share of each batch"),)

    def shares(self, workers: int) -> int:
        return self.layout(workers).shares

    def cuts_batches(self, workers: int) -> bool:
        return super().cuts_batches(workers) or self.layout(workers).pipeline > 1

    def has_microbatches(self, facts: Facts) -> bool:
        return super().has_microbatches(facts) or (facts.pipeline is not None and facts.pipeline.microbatches > 1)

    def share_of(self, rank: int, workers: int) -> int:
        return self.layout(workers).share_of(rank)

    def groups(self, facts: Facts, workers: int) -> list[Group]:
        return groups(self.split(facts, workers))

    # -- the choice of a pipeline

    def chosen(self, facts: Facts, workers: int) -> Chosen | None:
        """Its pipeline, if it has one."""
        return self.split(facts, workers).chosen

    def neighbours(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        layout, asked = self.layout(config.workers), self.pipelined
        far = facts.between_hosts or any(fault.get("step") is None for fault in config.faults)
        if layout.pipeline == 1 or not goes_by_link(facts, asked, layout.pipeline, far):
            return {}
        rows = layout.groups(PIPELINE)
        return {pair_name(a, b): [(row[a], row[b]) for row in rows] for a, b in pairs_of(layout.pipeline)}

    def settles(self, facts: Facts, workers: int) -> str:
        if facts.pipeline is None:
            return ""
        asked, pipeline = self.pipelined, facts.pipeline
        return (
            f"{self.layout(workers)}, {len(pipeline.items)} parts, {pipeline.microbatches} micro-batches, schedule={asked.schedule}, "
            f"stages_per_worker={asked.per_worker}, chunks={asked.chunks}"
        )

    def settle(self, facts: Facts, workers: int, kept: Settled | None) -> Facts:
        if facts.pipeline is None:
            return facts
        if kept is None:
            chosen = choose(facts, self.pipelined, self.layout(workers).pipeline)
            kept = Settled(
                of=self.settles(facts, workers),
                schedule=chosen.program.schedule,
                stages_per_worker=chosen.program.stages_per_rank,
                items=[len(items) for items in chosen.stages],
                why=chosen.why,
            )
        return msgspec.structs.replace(facts, pipeline=msgspec.structs.replace(facts.pipeline, settled=kept))

    def contenders(self, facts: Facts, workers: int) -> list[Settled]:
        if facts.pipeline is None or self.tries == "never":
            return []
        return contenders(facts, self.pipelined, self.layout(workers).pipeline, self.settles(facts, workers))

    def name_of(self, contender: Settled) -> str:
        return in_words(find(contender.schedule), contender.stages_per_worker)

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        if (chosen := self.chosen(facts, config.workers)) is None:
            return {}
        how = "auto" if self.pipelined.schedule == AUTO else "asked for"
        return {"schedule": f"{chosen.words} ({how}: {chosen.why})"}

    # -- what differs from one process

    @property
    def clips(self) -> bool:
        return self.clip_norm is not None

    def differs(self, facts: Facts, steps: int) -> str:
        return differs_by(self.codec)

    def writer_for(self, rank: int) -> int:
        return rank if self.codec != NONE else 0

    def keeps(self, workers: int) -> list[Kept]:
        if self.codec == NONE:
            return []
        of = f"{self.codec} of gradients over {self.layout(workers)}, {self.pipelined}"
        return [Kept(HELD_BACK, of, parse(self.codec).dropped("gradients"))]

    # -- checks and plan

    def check(self, facts: Facts, config: Config) -> None:
        compatibility.check(self.split(facts, config.workers), config, self.name, self.autocast)

    def links(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        return link_plans(self.split(facts, config.workers), config, bytes_for, transport)

    def memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return worker_memory(self.split(facts, workers))

    def predict(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, tried_s: float = 0.0
    ) -> StepPlan | None:
        if not facts.step_s:
            return None
        halves = (
            (half.split(facts, config.workers // 2), self.name, use) for half, use in self._halves(config.workers)
        )
        return step_plan(self.split(facts, config.workers), halves, bytes_for, transport, tried_s)

    def _halves(self, workers: int) -> Iterator[tuple[SplitPattern, list[str]]]:
        """The same pattern with half of the workers on one of its axes, and the options that ask for it. None where that would leave a single worker."""
        if workers % 2 or workers < 4:
            return
        changes = [{}, *({name: n // 2} for name, n in vars(self).items() if name in DEGREES and n and n % 2 == 0)]
        for change in changes:
            if change.get(TENSOR) == 1 and self.spreads:
                change = {**change, "sequence": False}
            if change.get(PIPELINE) == 1:
                change = {**change, "trial": "auto"}
            with contextlib.suppress(ConfigError):
                pattern = dataclasses.replace(self, **change)
                pattern.layout(workers // 2)
                yield pattern, [f"{name}={str(value).lower()}" for name, value in change.items()]

    def notes(self, facts: Facts, config: Config) -> list[str]:
        return plan_notes.notes(self.split(facts, config.workers))
