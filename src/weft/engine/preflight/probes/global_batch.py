"""Decides whether a run can serve ``weft.gather`` and ``SyncBatchNorm``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from torch import Tensor, nn

from weft.config import Config
from weft.engine.facts import GlobalBatchFacts
from weft.engine.pattern import Pattern
from weft.engine.step.global_batch.batch_norm import sync_batch_norms
from weft.errors import Incompatible
from weft.task import Task


def plan_batch_norm(task: Task, model: nn.Module, pattern: Pattern, config: Config) -> tuple[GlobalBatchFacts, str]:
    """Return how the run treats ``SyncBatchNorm``, and a warning if that differs from a single process."""
    name = type(task).__name__
    workload = pattern.workload
    is_divided = workload.splits_batches(config.workers) or workload.forms_own_batches
    facts = partial(GlobalBatchFacts, is_divided=is_divided)
    if next(sync_batch_norms(task, model), None) is None:
        return facts(), ""

    subject = f"The SyncBatchNorm layers of {name}'s model"
    why_not = why_no_global_batch(pattern, config)
    if why_not:
        text = f"{subject} normalize each local batch separately, like BatchNorm, because {why_not}."
        return facts(batch_norm="local"), f"{text} {remedy_for(pattern, config)}"
    text = ""
    flag = "-o microbatches=1" if workload.chooses_microbatches(config.workers) else microbatch_flag(pattern, config)
    if flag:
        text = f"{subject} normalize each micro-batch separately. To match a single process, use {flag}."
    return facts(batch_norm="global" if workload.num_local_batches(config.workers) > 1 else "local"), text


def why_no_global_batch(pattern: Pattern, config: Config) -> str:
    """Return why the workers cannot communicate within a forward pass, or "" if they can or need not."""
    workload = pattern.workload
    if workload.forms_own_batches:
        return "each client keeps its examples to itself"
    may_join = config.max_workers if pattern.capabilities.is_elastic else 0
    if workload.num_local_batches(max(config.workers, may_join)) == 1:
        return ""
    if not pattern.capabilities.is_synchronous:
        return f"the workers of pattern {pattern.name!r} compute independently"
    if workload.num_stages(config.workers) > 1:
        return "the replicas of a pipeline compute independently"
    if config.attackers or pattern.common_options.aggregates_robustly:
        return "robust aggregation needs gradients that no other worker has influenced"
    return ""


def remedy_for(pattern: Pattern, config: Config) -> str:
    """Return how to remove the cause that ``why_no_global_batch`` names. A split pattern might reject the task."""
    if config.attackers or pattern.common_options.aggregates_robustly:
        return "Use --pattern allreduce without robust aggregation and attackers."
    return "Use --pattern allreduce."


def microbatch_flag(pattern: Pattern, config: Config) -> str:
    """Return the option that turns off the micro-batches that the user has requested, or ""."""
    return next((flag for flag in pattern.workload.whole_batch_flags(config.workers) if flag.startswith("-o")), "")


class GatherCalls(list[Tensor]):
    """A stand-in for ``weft.gather`` that records its arguments. It returns ``results`` in turn, if there are any."""

    def __init__(self, results: Sequence[Tensor] = ()) -> None:
        self.results = results

    def __call__(self, tensor: Tensor) -> Tensor:
        self.append(tensor.detach().clone())
        return self.results[len(self) - 1].clone() if self.results else tensor


def check_gather(task: Task, pattern: Pattern, config: Config) -> None:
    subject = f"{type(task).__name__} calls weft.gather, which needs the whole global batch at once"
    if why_not := why_no_global_batch(pattern, config):
        raise Incompatible(f"{subject}, but {why_not}. {remedy_for(pattern, config)}")
    if flag := microbatch_flag(pattern, config):
        raise Incompatible(
            f"{subject}, but micro-batches are computed one after the other. Use {flag}, and save memory with "
            "-o recompute=true or more workers."
        )
