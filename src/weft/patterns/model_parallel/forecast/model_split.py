"""How a model is divided over the workers of a run, and what each of them holds. No torch here."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import msgspec

from weft.codecs.spec import NONE
from weft.patterns.facts import Facts, ParamFact
from weft.patterns.model_parallel.device_mesh import Layout
from weft.patterns.model_parallel.pipeline.schedule_choice import Chosen, Pipelined, choose

NOTHING_ASKED = Pipelined()


@dataclass(frozen=True)
class ModelSplit:
    """What the forecasts, the notes of the plan and the workers go by.

    ``pipelined``: what was asked of the pipeline, if the layout has one. ``codec``: compresses the gradients that copies of a part exchange.
    ``gathers_twice``: parameters of a block are freed between its forward and backward. ``accumulate``: micro-batches of a step.
    """

    facts: Facts
    layout: Layout
    pipelined: Pipelined = NOTHING_ASKED
    codec: str = NONE
    gathers_twice: bool = True
    accumulate: int = 1

    @cached_property
    def chosen(self) -> Chosen | None:
        """The pipeline, if there is one. ConfigError where none is possible."""
        size = self.layout.pipeline
        return choose(self.facts, self.pipelined, size) if size > 1 else None

    @cached_property
    def by_stage_worker(self) -> list[list[ParamFact]]:
        """The parameters at each place in the pipeline; without one, all at a single place."""
        facts, chosen = self.facts, self.chosen
        if chosen is None:
            return [facts.params]
        assert facts.pipeline is not None
        places = {p.name: chosen.workers_of(facts.pipeline.uses[p.name]) for p in facts.params}
        return [[p for p in facts.params if place in places[p.name]] for place in range(self.layout.pipeline)]

    @cached_property
    def held_by_several(self) -> set[str]:
        """Parameters that more than one worker of a copy of the model holds alike: shared by stages, or not cut by ``tensor``."""
        facts, chosen, shared = self.facts, self.chosen, set[str]()
        cut = facts.tensor.parameters if facts.tensor else ()
        if chosen is not None:
            assert facts.pipeline is not None
            shared = {p.name for p in facts.params if len(chosen.workers_of(facts.pipeline.uses[p.name])) > 1}
        return shared | {p.name for p in facts.params if self.layout.tensor > 1 and p.name not in cut}

    def held_bytes(self, params: Sequence[ParamFact], in_blocks: bool = False) -> int:
        """Bytes of ``params`` on one worker: the mean, where parts are uneven. ``in_blocks``: only of those that belong to a block."""
        cut = self.facts.tensor.parameters if self.facts.tensor else ()
        total = 0.0
        for p in params:
            if in_blocks and not any(p.name.startswith(f"{block}.") for block in self.facts.sharding.block_bytes):
                continue
            total += p.nbytes / self.layout.sharded / (self.layout.tensor if p.name in cut else 1)
        return int(total)

    def held_part(self, p: ParamFact) -> ParamFact:
        """The part of ``p`` that one worker holds: the largest, where parts are uneven."""
        facts, layout, shape = self.facts, self.layout, list(p.shape)
        if facts.tensor and layout.tensor > 1 and p.name in facts.tensor.parameters:
            by_row = facts.tensor.styles.get(p.name.rpartition(".")[0]) == "row"
            dim = 1 if by_row and len(shape) > 1 else 0
            shape[dim] = -(-shape[dim] // layout.tensor)
        if layout.sharded > 1 and shape:
            shape[0] = -(-shape[0] // layout.sharded)
        nbytes = p.nbytes * math.prod(shape) // max(1, math.prod(p.shape))
        return msgspec.structs.replace(p, shape=tuple(shape), nbytes=nbytes)


def trainable(params: Sequence[ParamFact]) -> list[ParamFact]:
    return [p for p in params if p.trainable]
