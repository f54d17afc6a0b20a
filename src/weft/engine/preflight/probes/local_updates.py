"""Finds the layers and hooks that act on one worker's part of a batch, where a single process has all of it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import Facts
from weft.engine.model.parameters import embeddings_with_max_norm, max_norm_warning
from weft.engine.preflight.tried_task import TriedTask
from weft.errors import Incompatible
from weft.utils.manual_pages import with_page
from weft.verification import ACCEPT_DIVISION

GRADIENT_SCALES = (1e-3, 1e3)  # the first shows an added term or a threshold, and the second any clipping
MAX_BYTES = 256 << 20  # of a parameter whose hooks are tested, which takes about six tensors of its size
TOLERANCE = 0.05  # relative, and above the rounding of a hook that computes in 16 bits

Difference = tuple[str, bool]  # its description, and whether it is confirmed


def check_local_updates(trial: TriedTask, facts: Facts, steps: int) -> Facts:
    """Raise Incompatible for a confirmed difference from a single process, unless the run promises no equality.

    Add a warning for any other one. This calls the gradient hooks, so do not train the model afterward.
    """
    if trial.num_local_batches == 1 or trial.accepts_division:
        return facts
    for text, is_confirmed in chain(max_norm_differences(trial), hook_differences(trial.model, trial.name)):
        if is_confirmed and not trial.pattern.why_not_equivalent(facts, steps):
            raise Incompatible(f"{text} {ACCEPT_DIVISION}")
        facts = facts.with_warnings(with_page(text, "equivalence"))
    return facts


def max_norm_differences(trial: TriedTask) -> Iterator[Difference]:
    """Find trained embeddings with ``max_norm``. They stay equal if all workers look up the same rows."""
    tables = [each for each in embeddings_with_max_norm(trial.model).values() if each.weight.requires_grad]
    if not tables:
        return
    is_confirmed = False
    with suppress(Exception):  # the task need not accept a batch that the run never produces
        other_batch = trial.batches.of_size(trial.microbatch, from_end=True)
        is_confirmed = rows_used(trial, tables, trial.batch) != rows_used(trial, tables, other_batch)
    yield max_norm_warning(trial.model, trial.name, trial.num_local_batches), is_confirmed


def rows_used(trial: TriedTask, tables: Sequence[nn.Module], batch: Any) -> set[tuple[nn.Module, int]]:
    rows = set[tuple[nn.Module, int]]()

    def record(table: nn.Module, args: Any) -> None:
        rows.update((table, row) for row in args[0].unique().tolist())

    with ExitStack() as stack:
        for table in tables:
            stack.enter_context(table.register_forward_pre_hook(record))
        trial_pass(trial.task, trial.model, batch)
    return rows


def hook_differences(model: nn.Module, who: str) -> Iterator[Difference]:
    text = (
        "A hook on the gradient of {!r} in {}'s model sees each worker's local gradient before averaging. A hook that "
        "clips or normalizes therefore behaves differently than in a single process. Use -o clip_norm= to clip the "
        "averaged gradient."
    )
    hooked = (name for name, each in model.named_modules() if each._backward_hooks or each._backward_pre_hooks)
    unclear = [name or "the model" for name in hooked]  # only the check of a divided batch can confirm these
    for name, p in model.named_parameters():
        is_linear = has_linear_hooks(p) if p._backward_hooks or p._post_accumulate_grad_hooks else True
        if is_linear is None:
            unclear.append(name)
        elif not is_linear:
            yield text.format(name, who), True
            return
    if unclear:
        yield text.format(unclear[0], who), False


def has_linear_hooks(p: nn.Parameter) -> bool | None:
    """Return whether the gradient hooks of ``p`` commute with a sum over the workers, or None if that is unclear."""
    if p.nbytes > MAX_BYTES:
        return None
    try:
        for scale in GRADIENT_SCALES:
            first = torch.randn_like(p).mul_(scale)
            second = torch.randn_like(p).mul_(scale / 2)
            of_first = after_hooks(p, first)
            if not torch.equal(of_first, after_hooks(p, first)):  # a hook is random or has state
                return None
            of_sum = after_hooks(p, first + second)
            error = (of_first + after_hooks(p, second) - of_sum).abs().max()
            if error > TOLERANCE * of_sum.abs().max():
                return False
        return True
    except Exception:  # a hook may need a real backward pass
        return None


@torch.no_grad()
def after_hooks(p: nn.Parameter, gradient: Tensor) -> Tensor:
    gradient = gradient.clone()
    for hook in (p._backward_hooks or {}).values():
        result = hook(gradient)
        gradient = gradient if result is None else result
    p.grad = gradient
    for hook in (p._post_accumulate_grad_hooks or {}).values():
        hook(p)
    gradient, p.grad = p.grad, None
    return gradient
