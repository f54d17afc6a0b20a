"""Decides whether a run can serve ``weft.gather`` and ``SyncBatchNorm``, and checks a loss that gathers."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from weft.config import Config
from weft.engine.evaluation.metrics import evaluating
from weft.engine.facts import GlobalBatchFacts
from weft.engine.feed.batches import count_examples
from weft.engine.model.parameters import sync_batch_norm_warning
from weft.engine.model.precision import full_precision, without_compilation
from weft.engine.pattern import Pattern
from weft.engine.preflight.outcome import PASSED, Failed, Inconclusive, Outcome
from weft.engine.preflight.probes.loss import FEW, ROUNDING_EPS, LoadBatch, spread_indices
from weft.engine.side_effects import undoing_side_effects
from weft.engine.step.global_batch.batch_norm import sync_batch_norms
from weft.engine.step.global_batch.gather import gathering
from weft.errors import Incompatible
from weft.task import Task

USE_SYNCHRONOUS = "Use --pattern allreduce, sharded or tensor."


def plan_batch_norm(task: Task, model: nn.Module, pattern: Pattern, config: Config) -> tuple[GlobalBatchFacts, str]:
    """Return how the run treats ``SyncBatchNorm``, and a warning if that differs from a single process."""
    name = type(task).__name__
    workload = pattern.workload
    is_divided = workload.splits_batches(config.workers) or workload.is_federated
    facts = partial(GlobalBatchFacts, is_divided=is_divided)
    if not config.task_hooks:
        return facts(), sync_batch_norm_warning(model, name, config.workers, pattern.capabilities.splits_model)
    if next(sync_batch_norms(task, model), None) is None:
        return facts(), ""

    subject = f"The SyncBatchNorm layers of {name}'s model"
    why_not = why_no_global_batch(pattern, config)
    if why_not:
        text = f"{subject} normalize each local batch separately, like BatchNorm, because {why_not}. {USE_SYNCHRONOUS}"
        return facts(batch_norm="local"), text
    text = ""
    flag = "-o microbatches=1" if workload.chooses_microbatches(config.workers) else microbatch_flag(pattern, config)
    if flag:
        text = f"{subject} normalize each micro-batch separately. To match a single process, use {flag}."
    return facts(batch_norm="global" if workload.num_local_batches(config.workers) > 1 else "local"), text


def why_no_global_batch(pattern: Pattern, config: Config) -> str:
    """Return why the workers cannot communicate within a forward pass, or "" if they can or need not."""
    workload = pattern.workload
    if workload.is_federated:
        return "each client keeps its examples to itself"
    may_join = config.max_workers if pattern.capabilities.is_elastic else 0
    if workload.num_local_batches(max(config.workers, may_join)) == 1:
        return ""
    if not pattern.capabilities.is_synchronous:
        return f"the workers of pattern {pattern.name!r} compute independently"
    if getattr(pattern, "pipeline", 1) > 1:
        return "the replicas of a pipeline compute independently"
    if config.attackers or getattr(getattr(pattern, "combine", None), "robust", False):
        return "robust aggregation needs gradients that no other worker has influenced"
    return ""


def microbatch_flag(pattern: Pattern, config: Config) -> str:
    """Return the option that turns off the micro-batches that the user has requested, or ""."""
    return next((flag for flag in pattern.workload.whole_batch_flags(config.workers) if flag.startswith("-o")), "")


class GatherCalls(list[Tensor]):
    """A stand-in for ``weft.gather`` in a single process, which records its arguments."""

    def __call__(self, tensor: Tensor) -> Tensor:
        self.append(tensor.detach().clone())
        return tensor


def check_gather(task: Task, pattern: Pattern, config: Config) -> None:
    subject = f"{type(task).__name__} calls weft.gather, which needs the whole global batch at once"
    if why_not := why_no_global_batch(pattern, config):
        raise Incompatible(f"{subject}, but {why_not}. {USE_SYNCHRONOUS}")
    if flag := microbatch_flag(pattern, config):
        raise Incompatible(
            f"{subject}, but micro-batches are computed one after the other. Use {flag}, and save memory with "
            "-o recompute=true or more workers."
        )


@full_precision()
def probe_gathered_loss(task: Task, model: nn.Module, batch: LoadBatch, examples: int) -> Outcome:
    """Check that the losses of three simulated workers average to the loss of their global batch."""
    eps = max(torch.finfo(p.dtype).eps for p in model.parameters() if p.is_floating_point())
    tolerance = ROUNDING_EPS * max(eps, torch.finfo(torch.float32).eps)
    chosen = spread_indices(examples, sum(FEW))

    def measure(indices: np.ndarray, rows: list[Tensor]) -> tuple[float, float, GatherCalls]:
        """Return the loss, its weight and the gathered tensors, which are replaced by ``rows`` if there are any."""
        calls = GatherCalls()

        def gather(tensor: Tensor) -> Tensor:
            calls(tensor)
            return rows[len(calls) - 1].clone() if rows else tensor

        loaded = batch(indices)
        with undoing_side_effects(task, model), evaluating(model), without_compilation(), gathering(gather):
            return float(task.loss(model, loaded)), count_examples(task, loaded), calls

    try:
        expected, _, rows = measure(chosen, [])
        losses, weights, calls = zip(*(measure(part, rows) for part in np.split(chosen, np.cumsum(FEW[:-1]))))

        # Random rows are inconclusive. Rows in another order are not, as with two views that are concatenated first.
        joined = [torch.cat(parts) for parts in zip(*calls, strict=True)]
        for ours, theirs in zip(joined, rows, strict=True):
            try:
                torch.testing.assert_close(ours.sort(0).values, theirs.sort(0).values, rtol=tolerance, atol=tolerance)
            except AssertionError:
                return Inconclusive("the gathered rows are random, or depend on their batch")
        losses, weights, _ = zip(*(measure(part, joined) for part in np.split(chosen, np.cumsum(FEW[:-1]))))
        actual = sum(loss * weight for loss, weight in zip(losses, weights, strict=True) if weight) / sum(weights)
    except Exception as error:  # the task need not accept batches that the run never produces
        return Inconclusive.from_error(error)
    if not math.isfinite(expected):
        return Inconclusive("the loss of a small batch is not finite")
    if math.isclose(actual, expected, rel_tol=tolerance, abs_tol=tolerance):
        return PASSED
    return Failed(
        f"{type(task).__name__}.loss calls weft.gather, but is {actual:.6g} on three workers and "
        f"{expected:.6g} on one. A worker's own rows are not the first ones of the result, so targets such as "
        "arange(len(own_rows)) are wrong. Gather each view and its labels separately, and return the mean "
        "over all rows."
    )
