"""Describes how a model is divided among the workers of a run."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TypeVar

import msgspec

from weft.codecs.spec import NONE
from weft.config import PipelineChoice
from weft.engine.facts import Facts, ParamFact
from weft.patterns.model_parallel.layout import DATA, EXPERT_COPIES, PIPELINE, SHARDED, MeshLayout
from weft.patterns.model_parallel.planning.facts import PipelineFacts, TensorFacts, expert_parameters
from weft.patterns.model_parallel.planning.schedule_choice import (
    ChosenPipeline,
    PipelineOptions,
    PipelinePlanner,
    least_by_pipeline_rank,
)
from weft.utils.arithmetic import ceil_div

T = TypeVar("T")

DEFAULT_PIPELINE_OPTIONS = PipelineOptions()
#: The most bytes of blocks whose all-gathers are in flight together, and likewise for their reduce-scatters.
IN_FLIGHT_BYTES = 8 << 20


@dataclass(frozen=True)
class ModelSplit:
    """A description of which worker holds which part of the model. The launcher and the workers both use it.

    Args:
        pipelined: The pipeline options, used if the layout has a pipeline.
        codec: The codec for the gradients that data-parallel replicas exchange.
        reshard_after_forward: Whether a block's parameters are freed between its forward and backward passes.
        accumulate: Number of micro-batches per step.
        choice: The run's schedule and stages. Without one, those that are predicted to be fastest are assumed.
    """

    facts: Facts
    layout: MeshLayout
    pipelined: PipelineOptions = DEFAULT_PIPELINE_OPTIONS
    codec: str = NONE
    reshard_after_forward: bool = True
    accumulate: int = 1
    choice: PipelineChoice | None = None

    @cached_property
    def planner(self) -> PipelinePlanner:
        return PipelinePlanner(self.facts, self.pipelined, self.layout, self.codec)

    @cached_property
    def chosen(self) -> ChosenPipeline | None:
        """The pipeline's schedule and stages, or None if the run has no pipeline.

        Raises ConfigError if no schedule supports the model and options.
        """
        if self.layout.pipeline == 1:
            return None
        return self.planner.expand(self.choice or self.planner.best())

    @cached_property
    def why_uneven(self) -> list[str]:
        """The plan's notes on the speeds and memory limits that have moved the stage boundaries."""
        return list(self.planner.why_uneven(self.chosen)) if self.chosen else []

    @cached_property
    def speeds(self) -> tuple[float, ...]:
        """The speed of each pipeline rank, which is that of its slowest worker."""
        return least_by_pipeline_rank(self.facts.machines.speeds(self.layout.world), self.layout)

    @cached_property
    def params_by_pipeline_rank(self) -> list[Sequence[ParamFact]]:
        """The parameters on each pipeline rank. Without a pipeline, there is a single list."""
        params = self.facts.model.params
        if self.chosen is None:
            return [params]
        uses = PipelineFacts.of(self.facts).uses
        holders = {p.name: self.chosen.workers_of(uses[p.name]) for p in params}
        return [[p for p in params if rank in holders[p.name]] for rank in range(self.layout.pipeline)]

    @cached_property
    def expert_params(self) -> set[str]:
        """The names of the parameters that are divided by expert, and are never gathered."""
        return expert_parameters(self.facts) if self.layout.experts > 1 else set()

    def replica_axis(self, name: str) -> str:
        """Return the axis along which the workers hold the same shard of the parameter ``name``."""
        return self.layout.carrier_of(EXPERT_COPIES) if name in self.expert_params else DATA

    def hosts_along(self, axis: str) -> list[list[int]]:
        """Return the group of worker 0 along ``axis``, by host."""
        group = set(self.layout.groups(axis)[0])
        return [sorted(group.intersection(ranks)) for ranks in self.facts.machines.hosts if not group.isdisjoint(ranks)]

    @cached_property
    def tied_params(self) -> list[ParamFact]:
        """The parameters that stages on several workers use. Those workers sum their gradients in every step."""
        holders = Counter(p.name for params in self.params_by_pipeline_rank for p in params)
        return [p for p in self.facts.model.params if holders[p.name] > 1]

    @cached_property
    def duplicated_params(self) -> set[str]:
        """The names of the parameters that several workers of the same replica hold.

        This applies to parameters used by stages on different workers, and to those that tensor parallelism or
        sharding does not split.
        """
        names = {p.name for p in self.tied_params}
        if self.layout.sharded > 1:
            names |= {p.name for p in self.facts.model.params if p.sparse or not p.shape}
        if self.layout.tensor > 1:
            names |= {p.name for p in self.facts.model.params} - self._tensor_dims.keys()
        return names

    def spans_hosts(self, axis: str) -> bool:
        """Return True if some workers along ``axis`` communicate over the network."""
        return bool(self.layout.crossing(axis, self.facts.machines.local_groups))

    @property
    def overlaps_on_cpu(self) -> bool:
        """Whether FSDP's collectives run on a thread. Within a host, it would take its time from the computing."""
        machines = self.facts.machines
        return machines.device == "cpu" and machines.between_hosts and self.spans_hosts(SHARDED)

    def sums_in_place(self, transport: str) -> bool:
        """Return True if there are several replicas, and they sum their gradients without a second copy."""
        has_replicas = self.layout.data > 1 or self.layout.uses(EXPERT_COPIES)
        return has_replicas and transport == "nccl" and self.codec == NONE

    # One worker's part of a parameter

    @cached_property
    def _tensor_dims(self) -> dict[str, int]:
        """The dimension along which each tensor-parallel parameter is split."""
        tensor = TensorFacts.find(self.facts)
        if tensor is None:
            return {}
        dims = {
            f"{module}.{path}".lstrip("."): dim for module, paths in tensor.dims.items() for path, dim in paths.items()
        }
        return {name: dims.get(name, 0) for name in tensor.parameters}

    def _divisions(self, p: ParamFact) -> Iterator[tuple[int, int]]:
        """Yield the dimension and the number of parts, for each axis that divides ``p``."""
        if p.name in self.expert_params:
            yield 0, self.layout.experts
        elif not p.sparse:
            yield 0, self.layout.sharded
        if p.name in self._tensor_dims:
            yield self._tensor_dims[p.name], self.layout.tensor

    def held_bytes(self, params: Sequence[ParamFact]) -> int:
        """Return how many bytes of ``params`` one worker holds on average."""
        return int(sum(p.nbytes / math.prod(parts for _, parts in self._divisions(p)) for p in params))

    def held_part(self, p: ParamFact) -> ParamFact:
        """Return a copy of ``p`` with the shape and size of one worker's shard (the largest, if they differ)."""
        if not p.shape:
            return p
        shape = list(p.shape)
        for dim, parts in self._divisions(p):
            shape[dim] = ceil_div(shape[dim], parts)
        nbytes = p.nbytes * math.prod(shape) // max(1, math.prod(p.shape))
        return msgspec.structs.replace(p, shape=tuple(shape), nbytes=nbytes)

    @property
    def held_share(self) -> float:
        """The fraction of the model's parameter bytes that the fullest worker holds."""
        return max(map(self.held_bytes, self.params_by_pipeline_rank)) / self.facts.model.param_bytes

    @property
    def held_trainable_bytes(self) -> int:
        """The most bytes of trainable parameters that a worker holds."""
        return max(self.trainable_bytes_by_pipeline_rank)

    @cached_property
    def trainable_bytes_by_pipeline_rank(self) -> list[int]:
        return [self.held_bytes(trainable(params)) for params in self.params_by_pipeline_rank]

    def by_rank(self, values: Sequence[T]) -> list[T]:
        """Give each worker the one of ``values`` that belongs to its pipeline rank."""
        return [values[self.layout.place(rank)[PIPELINE]] for rank in range(self.layout.world)]


def trainable(params: Sequence[ParamFact]) -> list[ParamFact]:
    return [p for p in params if p.trainable]


def dense(params: Sequence[ParamFact]) -> list[ParamFact]:
    """Leave out the tables with sparse gradients, which the axes neither divide nor send."""
    return [p for p in params if not p.sparse]
