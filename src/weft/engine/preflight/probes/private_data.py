"""Checks that examples influence a private run only through their own gradients."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn

from weft.data.partition import Indices
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.feed.batches import count_examples
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.inspection.rng_state import preserve_cpu_rng, seed_everything
from weft.engine.model.batch_placement import tensors_in
from weft.engine.model.precision import full_precision
from weft.engine.preflight.trial_batches import LoadBatch, ProbeLoader, spread_indices
from weft.task import Task

ROUNDING_EPS = 100  # the tolerance, in machine epsilons
PART = 4  # examples in each half of a probe batch
IGNORE_INDEX = -100  # the target that torch's losses skip
SMALL_MODEL_BYTES = 1 << 20  # a smaller model is not worth the time of a garbage collection


def free_models(model_bytes: int) -> None:
    """Free the discarded models of this size that reference cycles keep alive. Call this before building another."""
    if model_bytes > SMALL_MODEL_BYTES:
        gc.collect()


@contextmanager
def restoring_attributes(task: Task) -> Iterator[None]:
    """Undo the assignments to the task's attributes, which may refer to a temporary model."""
    attributes = dict(vars(task))
    try:
        yield
    finally:
        vars(task).clear()
        vars(task).update(attributes)


def carried_data(task: Task, build: Callable[[], nn.Module], load: LoadBatch, examples: int) -> str:
    """Return the path of an attribute in which the loss stores something that depends on the batch, or "".

    Two batches each run on a new model and the task's current attributes, because an attribute may
    be set only by the first call. Call this before the task's loss has run.
    """

    def stored_after(indices: Indices) -> dict[str, Any]:
        with restoring_attributes(task):
            seed_everything(0)
            model = build()
            batch = load(indices)
            seed_everything(0)
            attributes = AttributeState(task, model)
            trial_pass(task, model, batch, undo=False)
            return attributes.changed_values()

    with preserve_cpu_rng():
        chosen = spread_indices(examples, 2 * PART)
        first = stored_after(chosen[::2])
        second = stored_after(chosen[1::2])
    return next((path for path in first | second if first.get(path) != second.get(path)), "")


@full_precision()
def mixes_examples(task: Task, model: nn.Module, load: ProbeLoader, examples: int) -> bool:
    """Return True if the examples of a batch interact in the training loss, as with mixup or in-batch negatives.

    For a sum of per-example losses, replacing the first half of a batch has the same effect whatever the second half
    is. All four batches use the same random numbers, so this also holds with dropout and random masking.
    """
    if examples < 4 * PART:
        return False
    a, b, c, d = np.split(np.random.default_rng(0).choice(examples, 4 * PART, replace=False), 4)
    quartet = [np.concatenate(halves) for halves in ((a, c), (b, c), (a, d), (b, d))]
    if len({tuple(t.shape for _, t in tensors_in(load(indices))) for indices in quartet}) > 1:
        quartet = [np.concatenate([indices, a, b, c, d]) for indices in quartet]  # now all have the same padding
    for seed in range(4):  # an augmentation may apply to some batches only
        sums = []
        draws = []
        with isolated(model, seed):
            for indices in quartet:
                load(indices)  # fetch the examples before seeding
                load.seed(seed)
                expected = sample_of(load(indices))
                load.seed(seed)
                batch = load(indices)
                tensors = [t for _, t in tensors_in(batch)]
                draws.append((load.random_state(), [t.shape for t in tensors]))
                if draws[-1] != draws[0] or sample_of(batch) != expected:
                    return False  # the batches do not get the same random numbers
                seed_everything(seed)
                loss = trial_pass(task, model, batch, undo=False).detach()
                # The loss may be a mean over the examples, or over the targets that were masked.
                counts = [
                    count_examples(task, batch),
                    *(
                        int((t != IGNORE_INDEX).sum())
                        for t in tensors
                        if t.dtype == torch.int64 and t.layout == torch.strided
                    ),
                ]
                sums.append(float(loss) * np.array(counts))
        tolerance = ROUNDING_EPS * torch.finfo(loss.dtype).eps * np.abs(sums).max(0)
        if all(abs(sums[0] - sums[1] - sums[2] + sums[3]) > tolerance):
            return True
    return False
