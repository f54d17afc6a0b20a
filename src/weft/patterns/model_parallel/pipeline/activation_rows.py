"""Counts the rows of a model's activations, which show how small its micro-batches can be and still be efficient."""

from __future__ import annotations

import math
import statistics
from contextlib import ExitStack
from typing import Any

from torch import nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import Facts
from weft.engine.model.batch_placement import tensors_in
from weft.engine.model.blocks import find_blocks
from weft.engine.model.deferred_init import tensors_of
from weft.engine.model.precision import without_compilation
from weft.engine.preflight.tried_task import TriedTask


def is_division_neutral(facts: Facts) -> bool:
    """Return True if the number of micro-batches is known to affect only rounding and random numbers."""
    sees_batch = (
        facts.model.has_batch_norm
        or facts.model.running
        or facts.findings.couples_examples
        or facts.global_batch.is_used
    )
    return facts.findings.is_divisible and not sees_batch


def activation_rows(tried: TriedTask, share: int, few: int) -> float:
    """Return the rows, such as tokens, in a typical block's output for ``share`` examples, or infinity if unknown.

    It extrapolates from a pass of ``few`` examples. Unlike bytes, rows do not depend on ``autocast`` or ``recompute``.
    """
    rows: list[int] = []

    def count(block: nn.Module, args: Any, output: Any) -> None:
        shapes = [tensor.shape for tensor in tensors_of(output) if not tensor.is_nested]
        rows.extend(math.prod(shape[:-1]) for shape in shapes[:1])

    small = tried.batches.of_size(few)
    with ExitStack() as hooks, without_compilation():
        for block in find_blocks(tried.task, tried.model).values():
            hooks.enter_context(block.register_forward_hook(count))
        trial_pass(tried.task, tried.model, small)
    if not rows:
        return math.inf

    # A larger batch may be padded to a greater length.
    growth = max(share / few, num_elements(tried.batches.of_size(share)) / max(1, num_elements(small)))
    return growth * statistics.median(rows)


def num_elements(batch: Any) -> int:
    return sum(tensor.numel() for _, tensor in tensors_in(batch))
