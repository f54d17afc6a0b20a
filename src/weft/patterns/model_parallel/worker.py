"""Creates a worker's replica and gradient exchange for the model-parallel patterns."""

from __future__ import annotations

from weft.engine.checks.divergence import DivergenceCheck
from weft.engine.checks.equal_replicas import ReplicaComparison
from weft.engine.checks.finite_values import make_finite_check
from weft.engine.context import Context
from weft.engine.step.exchange import Exchange
from weft.engine.training.gradient_all_reduce import StepChecks
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.replica.gradient_exchange import SplitMean
from weft.patterns.model_parallel.replica.replica import SplitReplica


def make_replica(ctx: Context, pattern: SplitPattern) -> SplitReplica:
    return SplitReplica(ctx, pattern)


def make_exchange(replica: SplitReplica, pattern: SplitPattern) -> Exchange:
    position = replica.mesh_position
    checks = StepChecks(
        finite=make_finite_check(replica, replica.data),
        divergence=DivergenceCheck(replica, has_copy=False),
        comparison=ReplicaComparison(replica, shard_copies=position.replicas_of),
    )
    return SplitMean(replica, position, checks=checks)
