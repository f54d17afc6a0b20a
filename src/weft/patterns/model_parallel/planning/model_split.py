"""Describes how a model is divided among the workers of a run. This module does not import torch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import msgspec

from weft.codecs.spec import NONE
from weft.engine.facts import Facts, ParamFact
from weft.patterns.model_parallel.layout import DATA, SHARDED, MeshLayout
from weft.patterns.model_parallel.planning.schedule_choice import ChosenPipeline, PipelineOptions, choose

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
    """

    facts: Facts
    layout: MeshLayout
    pipelined: PipelineOptions = DEFAULT_PIPELINE_OPTIONS
    codec: str = NONE
    reshard_after_forward: bool = True
    accumulate: int = 1

    @cached_property
    def chosen(self) -> ChosenPipeline | None:
        """The chosen pipeline schedule and stages, or None if the run has no pipeline.

        Raises ConfigError if no schedule supports the model and options.
        """
        size = self.layout.pipeline
        return choose(self.facts, self.pipelined, size) if size > 1 else None

    @cached_property
    def params_by_pipeline_rank(self) -> list[list[ParamFact]]:
        """The parameters on each pipeline rank. Without a pipeline, there is a single list."""
        facts = self.facts
        chosen = self.chosen
        if chosen is None:
            return [facts.params]
        assert facts.pipeline is not None
        places = {p.name: chosen.workers_of(facts.pipeline.uses[p.name]) for p in facts.params}
        return [[p for p in facts.params if place in places[p.name]] for place in range(self.layout.pipeline)]

    @cached_property
    def replica_hosts(self) -> list[list[int]]:
        """The workers that hold the same part as worker 0, by host."""
        group = set(self.layout.groups(DATA)[0])
        return [sorted(group.intersection(ranks)) for ranks in self.facts.hosts if not group.isdisjoint(ranks)]

    @cached_property
    def tied_params(self) -> list[ParamFact]:
        """The parameters that stages on several workers use. Those workers sum their gradients in every step."""
        holders = Counter(p.name for params in self.params_by_pipeline_rank for p in params)
        return [p for p in self.facts.params if holders[p.name] > 1]

    @cached_property
    def duplicated_params(self) -> set[str]:
        """The names of the parameters that several workers of the same replica hold.

        This applies to parameters used by stages on different workers, and to those that tensor parallelism does not
        split.
        """
        facts = self.facts
        cut = facts.tensor.parameters if facts.tensor else ()
        tied = {p.name for p in self.tied_params}
        return tied | {p.name for p in facts.params if self.layout.tensor > 1 and p.name not in cut}

    def spans_hosts(self, axis: str) -> bool:
        """Return True if some workers along ``axis`` communicate over the network."""
        return bool(self.layout.crossing(axis, self.facts.local_groups))

    @property
    def overlaps_on_cpu(self) -> bool:
        """Whether FSDP's collectives run on a thread. Within a host, it would take its time from the computing."""
        facts = self.facts
        is_remote = facts.between_hosts and bool(self.layout.crossing(SHARDED, facts.local_groups))
        return facts.device == "cpu" and is_remote

    def sums_in_place(self, transport: str) -> bool:
        """Return True if there are several replicas, and they sum their gradients without a second copy."""
        return self.layout.data > 1 and transport == "nccl" and self.codec == NONE

    def held_bytes(self, params: Sequence[ParamFact], in_blocks: bool = False) -> int:
        """Return how many bytes of ``params`` one worker holds on average, after sharding and tensor parallelism.

        If ``in_blocks`` is true, parameters outside the model's blocks are not counted.
        """
        cut = self.facts.tensor.parameters if self.facts.tensor else ()
        total = 0.0
        for p in params:
            if in_blocks and not any(p.name.startswith(f"{block}.") for block in self.facts.sharding.block_bytes):
                continue
            total += p.nbytes / self.layout.sharded / (self.layout.tensor if p.name in cut else 1)
        return int(total)

    @property
    def held_share(self) -> float:
        """The fraction of the model's parameter bytes that the fullest worker holds."""
        return max(map(self.held_bytes, self.params_by_pipeline_rank)) / sum(p.nbytes for p in self.facts.params)

    @cached_property
    def _tensor_dims(self) -> dict[str, int]:
        dims = self.facts.tensor.dims if self.facts.tensor else {}
        return {f"{module}.{path}".lstrip("."): dim for module in dims for path, dim in dims[module].items()}

    def held_part(self, p: ParamFact) -> ParamFact:
        """Return a copy of ``p`` with the shape and size of one worker's shard (the largest, if they differ)."""
        facts = self.facts
        layout = self.layout
        shape = list(p.shape)
        if facts.tensor and layout.tensor > 1 and p.name in facts.tensor.parameters:
            dim = self._tensor_dims.get(p.name, 0)
            shape[dim] = -(-shape[dim] // layout.tensor)
        if layout.sharded > 1 and shape:
            shape[0] = -(-shape[0] // layout.sharded)
        nbytes = p.nbytes * math.prod(shape) // max(1, math.prod(p.shape))
        return msgspec.structs.replace(p, shape=tuple(shape), nbytes=nbytes)


def trainable(params: Sequence[ParamFact]) -> list[ParamFact]:
    return [p for p in params if p.trainable]
