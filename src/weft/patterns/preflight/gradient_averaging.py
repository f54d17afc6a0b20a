"""Checks that the gradient of a batch equals the weighted mean of the gradients of its parts.

Data parallelism and micro-batching both rely on this. Comparing loss values is not enough: a loss that is divided by
its own detached value, for example, is always 1, but its gradient depends on how the batch is split.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.data.partition import Indices
from weft.patterns.preflight.batch_state import preserve_attributes
from weft.patterns.preflight.loss import PARTS, LoadBatch, discard_buffer_writes, preserve_model_state, spread_indices
from weft.patterns.tolerances import base_tolerance
from weft.patterns.training.attributes.attribute_state import Location, sampled
from weft.patterns.training.batch_placement import set_modes
from weft.patterns.training.evaluation import evaluating
from weft.patterns.training.precision import full_precision, without_compilation
from weft.patterns.training.rng_state import random_state
from weft.patterns.training.rounding import rounding_tolerance
from weft.task import Task, count_examples

TOLERANCE = 0.001  # the tolerance, relative to the difference between the parts' gradients
ROUNDING = base_tolerance("preflight", "float32")
#: These modules stay in eval mode, because they are random or use batch statistics. The plan covers them separately.
KEPT_IN_EVAL_MODE = (nn.modules.batchnorm._NormBase, nn.modules.dropout._DropoutNd)


@full_precision()
def gradient_averaging_warning(
    task: Task, model: nn.Module, batch: LoadBatch, examples: int, changed: Sequence[Location]
) -> str:
    """Return a warning if the gradients of two parts of a batch do not average to the gradient of the whole.

    Return "" if they do, or if the test is inconclusive. ``changed`` lists the attributes that a training step writes
    to.
    """
    first, second = PARTS[:2]
    if examples < first + second:
        return ""
    chosen = np.random.default_rng(0).permutation(spread_indices(examples, first + second))
    parts = chosen[:first], chosen[first:], chosen
    try:
        with preserve_model_state(model), without_compilation():
            results = (gradients_average(task, model, batch, parts, changed, training) for training in (True, False))
            if next((each for each in results if each is not None), True):
                return ""
    except Exception:  # the task need not support this probe
        return ""
    return (
        f"The gradient of {type(task).__name__}.loss on a full batch is not the mean of its parts' gradients. This "
        "happens when the batch changes the weights, class centers or a factor of the loss. Each worker and "
        "micro-batch uses only its own part, so the result depends on their number. Use --workers 1 without "
        "micro-batches to match a single process."
    )


def gradients_average(
    task: Task,
    model: nn.Module,
    batch: LoadBatch,
    parts: Sequence[Indices],
    changed: Sequence[Location],
    training: bool,
) -> bool | None:
    """Return whether the weighted mean of two batches' gradients equals the gradient of their union.

    ``parts`` holds the indices of the two batches and of their union. Return None if the gradient is not deterministic,
    which makes the test inconclusive.
    """
    batches = [batch(part) for part in parts]
    one, other, both = (gradient(task, model, each, changed, training) for each in batches)
    norm = float(both.norm())

    def difference_of_rerun() -> float:
        return float((gradient(task, model, batch(parts[2]), changed, training) - both).norm()) / norm

    weight_one, weight_other, _ = (count_examples(task, each) for each in batches)
    averaged = (weight_one * one + weight_other * other) / (weight_one + weight_other)
    error = float((both - averaged).norm()) - TOLERANCE * float((one - other).norm())
    if error <= ROUNDING * norm:
        return True
    before = random_state(model.parameters())
    noise = difference_of_rerun()
    if noise > ROUNDING and random_state(model.parameters()) != before:
        return None
    rounding = rounding_tolerance(difference_of_rerun, partial(base_tolerance, "preflight"))
    if noise > rounding:  # nondeterministic kernels stay below this, but a generator of the task's own does not
        return None
    return error <= rounding * norm


def gradient(task: Task, model: nn.Module, batch: Any, changed: Sequence[Location], training: bool) -> Tensor:
    """Return the gradients of the trainable parameters as one flat tensor. Large gradients are subsampled."""
    params = [p for p in model.parameters() if p.requires_grad]
    with discard_buffer_writes(model), preserve_gradients(params, changed), evaluating(model, gradients=True):
        if training:
            set_modes([(module, not isinstance(module, KEPT_IN_EVAL_MODE)) for module in model.modules()])
        for p in params:
            p.grad = None
        task.loss(model, batch).backward()
        grads = [p.new_zeros(()) if p.grad is None else p.grad.to_dense() for p in params]
        return torch.cat([sampled(grad).detach().double().flatten().cpu() for grad in grads])


@contextmanager
def preserve_gradients(params: Sequence[nn.Parameter], changed: Sequence[Location]) -> Iterator[None]:
    """Restore the gradients, the ``requires_grad`` flags and the ``changed`` attributes on exit."""
    before = [(p, p.grad, p.requires_grad) for p in params]
    with preserve_attributes(changed):
        try:
            yield
        finally:
            for p, grad, trained in before:
                p.grad = grad
                p.requires_grad_(trained)
