"""Construction of a worker's replica and gradient exchange for the ``allreduce`` pattern."""

from __future__ import annotations

from typing import Any

import torch

from weft.comm.link import all_gather_object, uncounted
from weft.engine.checks.divergence import DivergenceCheck
from weft.engine.checks.equal_replicas import ReplicaComparison
from weft.engine.checks.finite_values import make_finite_check
from weft.engine.context import Context
from weft.engine.model.parameter_writes import digest_of
from weft.engine.step.exchange import Exchange
from weft.engine.training.gradient_all_reduce import GradientAllReduce, StepChecks
from weft.engine.training.replica import Replica
from weft.engine.update import Update, gradient_transforms
from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.allreduce.robust_mean import RobustMean
from weft.patterns.allreduce.shared_optimizer import SharedStepAllReduce
from weft.resilience.checkpoint.writer import as_slices

MIN_DIVIDED_BYTES = 4 << 20  # rank 0 saves a smaller model alone, which needs less coordination


class IdenticalReplica(Replica):
    """A replica whose parameters and optimizer state are the same on all ranks, so that any of them can save those."""

    #: Whether a worker without examples takes over the writes that the others' losses have made to parameters.
    updates_idle_workers = False

    def apply(self, update: Update) -> None:
        if self.updates_idle_workers and any(self.report.weights) and not all(self.report.weights):
            self._update_idle_workers()
        super().apply(update)

    @torch.no_grad()
    def _update_idle_workers(self) -> None:
        link = self.link
        weights = self.report.weights
        root = next(rank for rank, weight in enumerate(weights) if weight)
        digests = [(p, digest) for p in self.model.parameters() if (digest := digest_of(p)) is not None]
        own = torch.stack([digest.to(self.ctx.device) for _, digest in digests]).tolist()
        with uncounted(link):
            by_rank = all_gather_object(link, own)
        idle = [by_rank[rank] for rank, weight in enumerate(weights) if not weight]
        for index, (p, _) in enumerate(digests):
            if any(each[index] != by_rank[root][index] for each in idle):
                values = p.detach().clone(memory_format=torch.contiguous_format)
                link.broadcast([values], root=root)
                if not weights[link.rank]:
                    p.copy_(values)

    def state(self) -> dict[str, Any]:
        state = super().state()
        if self.saves_slices:
            ranks = range(self.link.world)
            state["model"] = as_slices(state["model"], {p.name for p in self.ctx.facts.model.params}, "model", ranks)
            states = state["optimizer"]["state"]
            for name, param_state in states.items():
                states[name] = as_slices(param_state, param_state, f"optimizer.{name}", ranks)
        return state


def make_replica(ctx: Context, pattern: AllReduce) -> Replica:
    options = pattern.step_options
    chain = gradient_transforms(options)
    return IdenticalReplica(
        ctx,
        accumulate=options.accumulate,
        autocast=options.autocast,
        chain=chain,
        saves_slices=divides_saving(ctx, pattern),
    )


def divides_saving(ctx: Context, pattern: AllReduce) -> bool:
    """Return True if each rank saves a slice of the state, which requires that each has an identical copy of it."""
    if pattern is not ctx.pattern:  # local SGD also uses this replica, but its workers differ
        return False
    facts = ctx.facts
    link = ctx.link
    has_copy = needs_robust_mean(ctx, pattern) or bool(pattern.why_not_shared(facts, link.world, link.transport))
    is_identical = facts.optimizer.is_elementwise and not facts.side_effects.writes_parameter
    return has_copy and is_identical and link.world > 1 and facts.model.param_bytes >= MIN_DIVIDED_BYTES


def needs_robust_mean(ctx: Context, pattern: AllReduce) -> bool:
    return ctx.link.world > 1 and bool(pattern.combine.robust or ctx.config.attackers)


def make_exchange(replica: Replica, pattern: AllReduce) -> Exchange:
    """Return the fastest gradient exchange that supports the task, the options and the transport."""
    facts = replica.ctx.facts
    config = replica.ctx.config
    link = replica.link

    is_robust = needs_robust_mean(replica.ctx, pattern)
    shares_step = not is_robust and not pattern.why_not_shared(facts, link.world, link.transport)
    checks = StepChecks(
        finite=make_finite_check(replica, replica.data),
        divergence=DivergenceCheck(replica, has_copy=not shares_step),  # a shared step also shares the parameters
        comparison=ReplicaComparison(replica),
    )

    if isinstance(replica, IdenticalReplica):
        replica.updates_idle_workers = not (is_robust or shares_step)

    if is_robust:
        return RobustMean(replica, link, pattern.combine, checks)
    if shares_step:
        return SharedStepAllReduce(replica, link, checks)
    if not pattern.why_not_overlapped(facts, config, link.transport):
        return OverlappedAllReduce(replica, link, pattern.compress, checks)
    return GradientAllReduce(replica, link, compress=pattern.compress, checks=checks)
