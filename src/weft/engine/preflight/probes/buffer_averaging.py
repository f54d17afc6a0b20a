"""Checks whether splitting a batch across workers or into micro-batches changes the values of a model's buffers."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from weft.comm.complex_values import as_real, is_continuous
from weft.data.partition import Indices
from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.model.precision import full_precision
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.outcome import PASSED, TOO_FEW_EXAMPLES, Failed, Inconclusive, Outcome
from weft.engine.preflight.trial_batches import MAX_PROBE, LoadBatch, spread_indices
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

HALF = 8  # examples
TOLERANCE = 0.01  # the tolerance, relative to the difference between the halves


@full_precision()
def probe_buffer_averaging(
    task: Task, model: nn.Module, batch: LoadBatch, examples: int, running: Collection[str], microbatch: int = MAX_PROBE
) -> Outcome:
    """Check that averaging a buffer across workers matches single-process training.

    The check compares the buffer after a full batch with its mean over the two halves of that batch (the maximum, for
    integers). A running sum or a queue fails this check. BatchNorm buffers are skipped, because the plan already
    mentions them.

    Args:
        batch: Loads the batch with the given indices.
        examples: The size of the training set.
        running: The names of the buffers that training writes to.
    """
    names = without_batch_norm(model, running)
    if not names:
        return PASSED
    if examples < 4:
        return TOO_FEW_EXAMPLES
    chosen = spread_indices(examples, 2 * half_size(microbatch))
    after = partial(buffers_after, task, model, batch, names)
    unsplit = after(chosen)
    one = after(chosen[::2])
    other = after(chosen[1::2])
    reseeded = after(chosen, seed=1)  # buffers that depend on random numbers cannot be checked
    known = [name for name in names if torch.equal(unsplit[name], reseeded[name])]
    differing = [name for name in known if not matches_reduction(unsplit[name], one[name], other[name])]
    if not differing:
        return PASSED if known == names else Inconclusive("a buffer depends on random numbers")
    return Failed(
        f"Training writes to buffer {describe_buffers(model, differing)} of {type(task).__name__}'s model. Workers "
        "average their copies (or take the maximum of integers), which differs from a single process here. Store a "
        "mean over the batch, or compute a sum, a maximum or a queue from weft.gather(values), or use --workers 1."
    )


@full_precision()
def probe_microbatch_buffers(
    task: Task, model: nn.Module, batch: LoadBatch, examples: int, running: Collection[str], microbatch: int = MAX_PROBE
) -> Outcome:
    """Check that splitting a batch into micro-batches keeps the final value of each buffer.

    It fails for buffers that are updated on every forward pass, such as counters and the vectors of ``spectral_norm``.
    """
    names = without_batch_norm(model, running)
    if not names:
        return PASSED
    if examples < 2:
        return TOO_FEW_EXAMPLES
    chosen = spread_indices(examples, 2 * half_size(microbatch))
    after = partial(buffers_after, task, model, batch, names)
    unsplit = after(chosen)
    sequential = after(*np.split(chosen, 2))
    differing = [name for name in names if not matches_reduction(unsplit[name], sequential[name], sequential[name])]
    if not differing:
        return PASSED
    reseeded = after(chosen, seed=1)
    return Failed(
        f"{type(task).__name__}'s model changes buffer {describe_buffers(model, differing)} in each forward pass, so "
        "micro-batches change it more often than a single process does. Update it in after_update instead.",
        is_certain=any(torch.equal(unsplit[name], reseeded[name]) for name in differing),
    )


def half_size(microbatch: int) -> int:
    """Return the size of each half of a probe batch. It is at least 2, which BatchNorm and a variance need."""
    return max(2, min(microbatch // 2, HALF))


def describe_buffers(model: nn.Module, names: Collection[str]) -> str:
    return abbreviate_names([repr(name) for name in sorted(Abridgement.of(model).extend(names))])


def without_batch_norm(model: nn.Module, running: Collection[str]) -> list[str]:
    normal = {
        f"{at}.{name}" if at else name
        for at, module in model.named_modules()
        if isinstance(module, nn.modules.batchnorm._NormBase)
        for name, _ in module.named_buffers(recurse=False)
    }
    return sorted({*running} - normal)


def buffers_after(
    task: Task,
    model: nn.Module,
    batch: LoadBatch,
    names: Collection[str],
    *parts: Indices,
    seed: int = 0,
) -> dict[str, Tensor]:
    with isolated(model, seed):
        for indices in parts:
            trial_pass(task, model, batch(indices), undo=False)
        return {n: b.detach().clone() for n, b in model.named_buffers() if n in names}


def matches_reduction(unsplit: Tensor, one: Tensor, other: Tensor) -> bool:
    if not is_continuous(unsplit.dtype):
        return torch.equal(unsplit, torch.maximum(one, other))
    unsplit = as_real(unsplit).double()
    one = as_real(one).double()
    other = as_real(other).double()
    gap = float((one - other).abs().max()) if one.numel() else 0.0
    rounding = 1e-4 * float(unsplit.abs().max()) if unsplit.numel() else 0.0
    return bool(((unsplit - (one + other) / 2).abs() <= TOLERANCE * gap + rounding).all())
