"""Construction of a worker's replica and gradient exchange for the ``allreduce`` pattern."""

from __future__ import annotations

from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.allreduce.robust_mean import RobustMean
from weft.patterns.allreduce.shared_optimizer import SharedStepAllReduce
from weft.patterns.context import Context
from weft.patterns.training.divergence_check import DivergenceCheck
from weft.patterns.training.exchange import Exchange
from weft.patterns.training.gradient_all_reduce import GradientAllReduce
from weft.patterns.training.replica import Replica
from weft.patterns.update import ClipNorm


def make_replica(ctx: Context, pattern: AllReduce) -> Replica:
    chain = [ClipNorm(pattern.clip_norm)] if pattern.clip_norm is not None else []
    return Replica(ctx, accumulate=pattern.accumulate, autocast=pattern.autocast, chain=chain)


def make_exchange(replica: Replica, pattern: AllReduce) -> Exchange:
    facts, config, link = replica.ctx.facts, replica.ctx.config, replica.link
    mean: GradientAllReduce
    if link.world > 1 and (pattern.combine.robust or config.attackers):
        mean = RobustMean(replica, link, pattern.combine)
    elif not pattern.why_not_shared(facts, link.world, link.transport):
        mean = SharedStepAllReduce(replica, link)
    elif not pattern.why_not_overlapped(facts, config, link.transport):
        mean = OverlappedAllReduce(replica, link, pattern.compress)
    else:
        mean = GradientAllReduce(replica, link, compress=pattern.compress)
    mean.divergence_check = DivergenceCheck(replica, has_copy=not isinstance(mean, SharedStepAllReduce))
    return mean
