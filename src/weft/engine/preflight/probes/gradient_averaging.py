"""Checks that the gradient of a batch equals the weighted mean of the gradients of its parts.

Data parallelism and micro-batching both rely on this. Comparing loss values is not enough: a loss that is divided by
its own detached value, for example, is always 1, but its gradient depends on how the batch is split.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from weft.data.partition import Indices
from weft.engine.attributes.attribute_state import Location
from weft.engine.evaluation.metrics import evaluating
from weft.engine.facts import summarize_names
from weft.engine.feed.batches import count_examples
from weft.engine.inspection.rng_state import random_state
from weft.engine.model.batch_placement import set_modes
from weft.engine.model.precision import full_precision, without_compilation
from weft.engine.model.rounding import rounding_tolerance
from weft.engine.preflight.outcome import PASSED, TOO_FEW_EXAMPLES, Cause, Failed, Inconclusive, Outcome
from weft.engine.preflight.probes.loss import COUPLED, MAX_PROBE, PARTS, LoadBatch, spread_indices
from weft.engine.preflight.probes.routers import RouterFinder
from weft.engine.side_effects import (
    discard_buffer_writes,
    preserve_attributes,
    preserve_gradients,
    preserve_model_state,
)
from weft.engine.tolerances import base_tolerance
from weft.task import Task

Gradient = dict[str, Tensor]  # the sketch of each trainable parameter's gradient

TOLERANCE = 0.001  # the tolerance, relative to the difference between the parts' gradients
ROUNDING = base_tolerance("preflight", "float32")
CONCENTRATION = 5  # how many times larger a router's relative difference must be than that of the other parameters
MAX_UNSKETCHED = 1 << 16  # elements
SKETCH_ROWS = 16
#: These modules stay in eval mode, because they are random or use batch statistics. The plan covers them separately.
KEPT_IN_EVAL_MODE = (nn.modules.batchnorm._NormBase, nn.modules.dropout._DropoutNd)


class Mismatch(NamedTuple):
    """How the gradient of a batch differs from the mean of its parts' gradients."""

    overall: bool
    routers: list[str]  # the router weights in which the difference is concentrated


@full_precision()
def probe_gradient_averaging(
    task: Task,
    model: nn.Module,
    batch: LoadBatch,
    examples: int,
    changed: Sequence[Location],
    microbatch: int = MAX_PROBE,
) -> Outcome:
    """Check that the gradients of two parts of a batch average to the gradient of the whole.

    Args:
        changed: The attributes that a training step writes to.
        microbatch: The largest batch to use. The test needs at least two examples.
    """
    most = sum(PARTS[:2])
    if examples < most:
        return TOO_FEW_EXAMPLES
    size = max(2, min(microbatch, most))
    chosen = np.random.default_rng(0).permutation(spread_indices(examples, most))[:size]
    first = min(PARTS[0], size // 2)
    parts = chosen[:first], chosen[first:], chosen
    try:
        with preserve_model_state(model), without_compilation():
            mismatch = compare_gradients(task, model, batch, parts, changed, training=True)
            if mismatch is None:
                mismatch = compare_gradients(task, model, batch, parts, changed, training=False)
    except Exception as error:  # the task need not support the probe
        return Inconclusive.from_error(error)
    if mismatch is None:
        return Inconclusive("the gradient is random")
    name = type(task).__name__
    if mismatch.routers:
        return Failed(
            f"The gradients of the router weights {summarize_names(mismatch.routers)} depend on which examples are "
            f"together in a batch. This happens when {name}.loss includes the auxiliary load-balancing loss of a "
            f"mixture of experts. {COUPLED} Larger micro-batches reduce the difference, and turning off the auxiliary "
            "loss removes it.",
            Cause.ROUTERS,
        )
    if not mismatch.overall:
        return PASSED
    return Failed(
        f"The gradient of {name}.loss on a full batch is not the mean of its parts' gradients. This "
        f"happens when the batch changes the weights, class centers or a factor of the loss. {COUPLED} If the loss is "
        "a mean over tokens or pixels, define num_examples(self, batch) to return their count.",
        Cause.COUPLING,
    )


def compare_gradients(
    task: Task,
    model: nn.Module,
    batch: LoadBatch,
    parts: Sequence[Indices],
    changed: Sequence[Location],
    training: bool,
) -> Mismatch | None:
    """Compare the weighted mean of two batches' gradients with the gradient of their union.

    ``parts`` holds the indices of the two batches and of their union. Return None if the gradient is not deterministic,
    which makes the test inconclusive.

    Args:
        batch: Loads the batch with the given indices.
        changed: The attributes to restore after each pass.
        training: Whether to use training mode, except for the layers in ``KEPT_IN_EVAL_MODE``.
    """
    batches = [batch(part) for part in parts]
    before = random_state(model.parameters())
    with RouterFinder(model) as candidates:
        one = gradient(task, model, batches[0], changed, training)
    if training and random_state(model.parameters()) != before:  # the smallest batch shows dropout soonest
        again = gradient(task, model, batch(parts[0]), changed, training)
        if exceeds_rounding(one, again):
            return None
    other, both = (gradient(task, model, each, changed, training) for each in batches[1:])
    weight_one = count_examples(task, batches[0])
    weight_other = count_examples(task, batches[1])
    share = weight_one / (weight_one + weight_other)
    averaged = {n: share * one[n] + (1 - share) * other[n] for n in both}

    def norm(names: Collection[str]) -> float:
        return math.hypot(*(float(both[n].norm()) for n in names))

    def distance(a: Gradient, b: Gradient, names: Collection[str] = both) -> float:
        """Return the distance in the parameters ``names``, relative to the norm of the union's gradient."""
        return math.hypot(*(float((a[n] - b[n]).norm()) for n in names)) / max(norm(names), sys.float_info.min)

    def difference_of_rerun() -> float:
        return distance(gradient(task, model, batch(parts[2]), changed, training), both)

    error = distance(both, averaged) - TOLERANCE * distance(one, other)
    # Routers are a tiny part of the gradient. Rounding or a wrong weight would affect the other parameters as much.
    rest = both.keys() - candidates.names
    threshold = CONCENTRATION * max(ROUNDING, distance(both, averaged, rest or both))
    routers = [n for n in both if n in candidates.names and distance(both, averaged, [n]) > threshold]
    # A router that normalizes the score of a single expert has no gradient except for rounding errors.
    routers = [n for n in routers if norm([n]) > ROUNDING * norm(both)]
    if error <= ROUNDING and not routers:
        return Mismatch(overall=False, routers=[])
    before = random_state(model.parameters())
    noise = difference_of_rerun()
    if noise > ROUNDING and random_state(model.parameters()) != before:
        return None
    rounding = rounding_tolerance(difference_of_rerun, partial(base_tolerance, "preflight"))
    if noise > rounding:  # nondeterministic kernels stay below this, but a generator of the task's own does not
        return None
    routers = [n for n in routers if distance(both, averaged, [n]) > rounding]
    return Mismatch(overall=error > rounding, routers=routers)


def exceeds_rounding(first: Gradient, second: Gradient) -> bool:
    """Return True if two gradients of the same batch differ by more than float32 rounding."""
    size = math.hypot(*(float(first[n].norm()) for n in first))
    return math.hypot(*(float((second[n] - first[n]).norm()) for n in first)) > ROUNDING * size


def gradient(task: Task, model: nn.Module, batch: Any, changed: Sequence[Location], training: bool) -> Gradient:
    params = {n: p for n, p in model.named_parameters() if p.requires_grad}
    with (
        discard_buffer_writes(model),
        preserve_attributes(changed),
        preserve_gradients(params.values()),
        evaluating(model, gradients=True),
    ):
        if training:
            set_modes([(module, not isinstance(module, KEPT_IN_EVAL_MODE)) for module in model.modules()])
        for p in params.values():
            p.grad = None
        task.loss(model, batch).backward()
        return {n: torch.zeros(()) if p.grad is None else sketch(p.grad.to_dense()) for n, p in params.items()}


def sketch(tensor: Tensor) -> Tensor:
    """Return a float64 copy of a small tensor, or a fixed random projection of a large one.

    The projection is linear and roughly preserves norms, so sketches can be averaged and compared like the tensors.
    """
    tensor = tensor.detach()
    if tensor.numel() > MAX_UNSKETCHED and len(tensor) > SKETCH_ROWS:
        generator = torch.Generator().manual_seed(0)
        projection = torch.randn(SKETCH_ROWS, len(tensor), generator=generator, device="cpu") / math.sqrt(SKETCH_ROWS)
        rows = tensor.reshape(len(tensor), -1).float()
        tensor = projection.to(rows) @ rows
    return tensor.cpu().double()
