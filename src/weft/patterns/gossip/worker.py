"""Factories for the replica and the exchange of a ``gossip`` peer."""

from __future__ import annotations

from weft.engine.context import Context
from weft.engine.step.exchange import Exchange
from weft.engine.training.replica import Replica
from weft.engine.update import gradient_transforms
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.pair_averaging import PairAveraging
from weft.patterns.gossip.pattern import Gossip
from weft.patterns.gossip.peer import Peer


def make_replica(ctx: Context, pattern: Gossip) -> Replica:
    options = pattern.step_options
    chain = gradient_transforms(options)
    return Peer(ctx, accumulate=options.accumulate, autocast=options.autocast, chain=chain)


def make_exchange(replica: Replica, pattern: Gossip) -> Exchange:
    assert isinstance(replica, Peer)
    in_pairs = pattern.rule == "adpsgd" and replica.ctx.world > 1
    return (PairAveraging if in_pairs else Mixing)(replica, pattern)
