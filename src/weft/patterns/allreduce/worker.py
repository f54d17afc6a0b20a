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
    chain = []
    if pattern.clip_norm is not None:
        chain.append(ClipNorm(pattern.clip_norm))
    return Replica(ctx, accumulate=pattern.accumulate, autocast=pattern.autocast, chain=chain)


def make_exchange(replica: Replica, pattern: AllReduce) -> Exchange:
    """Return the fastest gradient exchange that supports the task, the options and the transport."""
    facts = replica.ctx.facts
    config = replica.ctx.config
    link = replica.link

    exchange: GradientAllReduce
    if link.world > 1 and (pattern.combine.robust or config.attackers):
        exchange = RobustMean(replica, link, pattern.combine)
    elif not pattern.why_not_shared(facts, link.world, link.transport):
        exchange = SharedStepAllReduce(replica, link)
    elif not pattern.why_not_overlapped(facts, config, link.transport):
        exchange = OverlappedAllReduce(replica, link, pattern.compress)
    else:
        exchange = GradientAllReduce(replica, link, compress=pattern.compress)

    # Workers that share the optimizer step also share one copy of the parameters.
    has_copy = not isinstance(exchange, SharedStepAllReduce)
    exchange.divergence_check = DivergenceCheck(replica, has_copy=has_copy)
    return exchange
