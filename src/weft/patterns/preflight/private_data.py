"""Checks that examples influence a private run only through their own gradients."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn

from weft.patterns.preflight.loss import ROUNDING_EPS, LoadBatch, preserve_model_state, spread_indices
from weft.patterns.training.attributes.attribute_state import AttributeState
from weft.patterns.training.batch_placement import tensors_in
from weft.patterns.training.precision import full_precision
from weft.patterns.training.rng_state import preserve_host_rng, seed_everything
from weft.task import Task, count_examples

PART = 4  # examples in each half of a probe batch


def carried_data(task: Task, build: Callable[[Task], nn.Module], load: LoadBatch, examples: int) -> str:
    """Return the path of an attribute in which the loss stores something that depends on the batch, or "".

    Two batches each run on a new model and a shallow copy of the task, because an attribute may
    be set only by the first call. Call this before the task's loss has run.
    """

    def stored_after(batch: Any) -> dict[str, Any]:
        seed_everything(0)
        twin = copy.copy(task)
        model = build(twin)
        attributes = AttributeState(twin, model)
        twin.loss(model, batch)
        return attributes.changed_values()

    with preserve_host_rng(), torch.random.fork_rng(devices=[]):
        chosen = spread_indices(examples, 2 * PART)
        first, second = stored_after(load(chosen[::2])), stored_after(load(chosen[1::2]))
    return next((path for path in first | second if first.get(path) != second.get(path)), "")


@full_precision()
def mixes_examples(task: Task, model: nn.Module, load: LoadBatch, examples: int) -> bool:
    """Return True if the examples of a batch interact in the training loss, as with mixup or in-batch negatives.

    For a sum of per-example losses, replacing the first half of a batch has the same effect whatever the second half
    is. All four batches use the same random numbers, so this also holds with dropout.
    """
    if examples < 4 * PART:
        return False
    a, b, c, d = np.split(np.random.default_rng(0).choice(examples, 4 * PART, replace=False), 4)
    batches = [load(np.concatenate(halves)) for halves in ((a, c), (b, c), (a, d), (b, d))]
    if len({tuple(t.shape for _, t in tensors_in(batch)) for batch in batches}) > 1:
        return False  # other shapes would get other random numbers
    for seed in range(4):  # an augmentation may apply to some batches only
        sums = []
        with preserve_model_state(model):
            for batch in batches:
                seed_everything(seed)
                loss = task.loss(model, batch).detach()
                sums.append(float(loss) * count_examples(task, batch))
        if abs(sums[0] - sums[1] - sums[2] + sums[3]) > ROUNDING_EPS * torch.finfo(loss.dtype).eps * max(
            map(abs, sums)
        ):
            return True
    return False
