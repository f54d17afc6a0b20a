"""The results of tracing a task on fake tensors. This module does not import torch."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec

from weft.engine.facts import Facts

T = TypeVar("T")


class TracedItem(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a pass from the end of one block to the end of the next. The last one has the head and the loss."""

    forward_s: float
    backward_s: float
    output_bytes: float
    saved_bytes: float  # what it keeps for the backward pass
    temporary_bytes: float  # the most that it needs beyond what it and the earlier items keep


class TracedExperts(msgspec.Struct, frozen=True, kw_only=True):
    """A call of a module of experts."""

    module: str
    tokens: float
    top_k: int
    token_bytes: int
    weight_bytes: int  # of one routing weight
    has_backward: bool
    is_recomputation: bool


class TracedMemory(msgspec.Struct, frozen=True, kw_only=True):
    """The memory of a pass besides the parameters and their accumulated gradients."""

    saved_bytes: float  # at the end of the forward pass
    block_peak_bytes: float  # up to the last block, in either direction
    loss_peak_bytes: float  # after it

    @property
    def peak_bytes(self) -> float:
        return max(self.block_peak_bytes, self.loss_peak_bytes)


class TracedPass(msgspec.Struct, frozen=True, kw_only=True):
    """A forward and a backward pass on the largest examples of a sample.

    Attributes:
        whole: The memory of a worker that holds its parameters in full.
        gathered: The same without autocast's copies of the parameters and without new gradients, which FSDP manages.
        typical_share: The size of a typical batch with as many examples, relative to the traced one.
    """

    examples: float
    items: list[TracedItem]
    experts: list[TracedExperts]
    whole: TracedMemory
    gathered: TracedMemory
    logits_bytes: float
    typical_share: float = 1.0

    @property
    def seconds(self) -> float:
        return sum(item.forward_s + item.backward_s for item in self.items)


class TracedValidation(msgspec.Struct, frozen=True, kw_only=True):
    examples: float
    whole: TracedMemory
    gathered: TracedMemory


class MicroBatches(NamedTuple):
    """The micro-batches of a local batch: their number, and the pass on ``each``."""

    num: int
    each: TracedPass


class ModelUse(msgspec.Struct, frozen=True, kw_only=True):
    """How the loss uses the model."""

    stage_ends: list[str] = []  # the blocks that run exactly once, in order. Each one ends an item.
    items: dict[str, list[int]] = {}  # the items that use each parameter
    only_cast: list[str] = []  # the parameters that autocast rounds before every use


class Shapes(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a trace.

    Attributes:
        facts: The facts that hold in any layout. Their profile is empty.
        passes: The traces of micro-batches of growing size, by the fraction of the blocks that is recomputed. It is
            empty if the loss needs values.
        longest: The ``example_length`` of the largest example, or 0 if the task does not group by length.
        preflight_bytes: The parameters and gradients to which the preflight of a split model gives values.
        why_not_split: The error for a pattern that splits the model, if it would raise one.
        missing: Sentences about what could not be traced.
    """

    facts: Facts
    blocks: list[str]
    use: ModelUse = ModelUse()
    passes: dict[float, list[TracedPass]] = {}
    validations: list[TracedValidation] = []
    optimizer_s: float = 0.0
    longest: int = 0
    preflight_bytes: int = 0
    why_not_split: str = ""
    notes: list[str] = []
    missing: list[str] = []

    def pass_of(self, examples: float, recompute: float) -> TracedPass | None:
        traces = self.passes.get(recompute)
        return interpolate(traces, examples) if traces else None

    def validation_of(self, examples: int) -> TracedValidation | None:
        return interpolate(self.validations, examples) if self.validations else None


Trace = TypeVar("Trace", TracedPass, TracedValidation)


def interpolate(traces: Sequence[Trace], examples: float) -> Trace:
    """Return the trace of a batch of ``examples``, assuming that each ``float`` field is linear in their number.

    A peak is the largest of several linear functions, so between two traces, this errs on the safe side.
    """
    first = traces[0]
    if examples <= first.examples:
        return first
    if len(traces) == 1:
        return _blend(first, first, 0.0, examples / first.examples)
    pairs = list(itertools.pairwise(traces))
    small, large = next((pair for pair in pairs if examples <= pair[1].examples), pairs[-1])
    weight = (examples - small.examples) / (large.examples - small.examples)
    return _blend(small, large, 1 - weight, weight)


def _blend(first: Any, second: T, first_weight: float, second_weight: float) -> T:
    blended: Any = second
    if isinstance(second, float):
        blended = max(0.0, first_weight * first + second_weight * second)
    elif isinstance(second, list) and len(first) == len(second):  # a larger batch may reach more experts
        blended = [_blend(*pair, first_weight, second_weight) for pair in zip(first, second, strict=True)]
    elif isinstance(second, msgspec.Struct):
        pairs = {name: (getattr(first, name), getattr(second, name)) for name in second.__struct_fields__}
        blended = type(second)(**{name: _blend(*pair, first_weight, second_weight) for name, pair in pairs.items()})
    return blended  # type: ignore[no-any-return]
