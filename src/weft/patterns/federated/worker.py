"""Factories for the replica and the exchange of a ``federated`` worker."""

from __future__ import annotations

from weft.engine.context import Context
from weft.engine.step.exchange import Exchange
from weft.patterns.federated.exchange import ClientMean
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.replica import FederatedReplica


def make_replica(ctx: Context, pattern: Federated) -> FederatedReplica:
    return FederatedReplica(ctx)


def make_exchange(replica: FederatedReplica, pattern: Federated) -> Exchange:
    return ClientMean(replica, replica.link)
