"""Whether the gradient of a batch is the mean of its parts' gradients, which is what workers and micro-batches make of theirs.

The value of a loss does not always show it: one that is divided by its own value, or that is taken at weights which the batch has disturbed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.data.partition import Indices
from weft.patterns.preflight.batch_memory import kept
from weft.patterns.preflight.loss import PARTS, buffers_aside, leaving_no_trace
from weft.patterns.training.attributes.attribute_state import Place, sampled
from weft.patterns.training.batch_placement import set_modes
from weft.patterns.training.evaluation import evaluating
from weft.task import Task, count_examples

FAR = 0.001  # of what two parts' gradients differ by
#: The part of a gradient that rounding may change: in float32, or where a part of it is computed in fewer bits.
ROUNDING, ROUNDING_OF_16_BITS = 1e-5, 2e-2
#: Modules that draw random numbers in training, or go by the whole batch, of which the plan tells by itself.
OF_TRAINING = (nn.modules.batchnorm._NormBase, nn.modules.dropout._DropoutNd)


def about_joined_gradients(
    task: Task, model: nn.Module, batch: Callable[[Indices], Any], examples: int, changed: Sequence[Place]
) -> str:
    """What to say of a loss whose gradient on two parts of a batch does not add up to that on both. ``changed``: attributes that a training step writes to.
    Nothing where it cannot be told."""
    first, second = PARTS[:2]
    if examples < first + second:
        return ""
    chosen = np.random.default_rng(0).permutation(np.linspace(0, examples - 1, first + second).astype(np.int64))
    parts = chosen[:first], chosen[first:], chosen
    try:
        with leaving_no_trace(model):
            told = (adds_up(task, model, batch, parts, changed, training) for training in (True, False))
            if next((each for each in told if each is not None), True):
                return ""
    except Exception:  # of a task's code that does not take this: nobody asked it to
        return ""
    return (
        f"the gradient of {type(task).__name__}.loss on a whole batch is not the mean of its parts' gradients, as where the batch moves the weights at which it is taken, centres of "
        "classes, or a factor of the loss: each worker and micro-batch takes it on its own part, so the result depends on their number. --workers 1 without micro-batches gives the "
        "result of one process"
    )


def adds_up(
    task: Task,
    model: nn.Module,
    batch: Callable[[Indices], Any],
    parts: Sequence[Indices],
    changed: Sequence[Place],
    training: bool,
) -> bool | None:
    """``parts``: one, another, and both together. None where random numbers are drawn, with which nothing can be told."""
    batches = [batch(part) for part in parts]
    one, other, both = (gradient(task, model, each, changed, training) for each in batches)
    rounding = rounded_by(both, model) * float(both.norm())
    if float((gradient(task, model, batch(parts[2]), changed, training) - both).norm()) > rounding:
        return None
    of_one, of_other, _ = (count_examples(task, each) for each in batches)
    joined = (of_one * one + of_other * other) / (of_one + of_other)
    return float((both - joined).norm()) <= FAR * float((one - other).norm()) + rounding


def rounded_by(found: Tensor, model: nn.Module) -> float:
    """``found``: a gradient. Under autocast many of its numbers fit into 16 bits; GPUs convolve with hardly more."""
    on_gpu = any(p.is_cuda for p in model.parameters())
    numbers = found[found != 0]
    fit = [(numbers.to(kind).double() == numbers).double().mean() for kind in (torch.bfloat16, torch.float16)]
    return ROUNDING_OF_16_BITS if on_gpu or max(fit, default=0) > 0.01 else ROUNDING


def gradient(task: Task, model: nn.Module, batch: Any, changed: Sequence[Place], training: bool) -> Tensor:
    """The gradients of all parameters as one flat tensor; large ones are sampled."""
    params = [p for p in model.parameters() if p.requires_grad]
    with buffers_aside(model), as_it_was(params, changed), evaluating(model, gradients=True):
        if training:
            set_modes([(module, not isinstance(module, OF_TRAINING)) for module in model.modules()])
        for p in params:
            p.grad = None
        task.loss(model, batch).backward()
        grads = [p.new_zeros(()) if p.grad is None else p.grad.to_dense() for p in params]
        return torch.cat([sampled(grad).detach().double().flatten().cpu() for grad in grads])


@contextmanager
def as_it_was(params: Sequence[nn.Parameter], changed: Sequence[Place]) -> Iterator[None]:
    """What a call of the loss leaves behind is taken back."""
    before = [(p, p.grad, p.requires_grad) for p in params]
    with kept(changed):
        try:
            yield
        finally:
            for p, grad, trained in before:
                p.grad = grad
                p.requires_grad_(trained)
