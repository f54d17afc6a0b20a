"""Construction of a worker's replica and exchange for the ``localsgd`` pattern."""

from __future__ import annotations

import importlib
from typing import cast

from weft.patterns.context import Context
from weft.patterns.local_sgd.pattern import ISLAND, LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.patterns.training.exchange import Exchange
from weft.patterns.training.replica import Replica


def make_replica(ctx: Context, pattern: LocalSGD) -> Replica:
    return cast(Replica, importlib.import_module(pattern.within.worker).make_replica(ctx, pattern.within))


def make_exchange(replica: Replica, pattern: LocalSGD) -> Exchange:
    ctx = replica.ctx
    return PeriodicAveraging(
        replica,
        every=pattern.every,
        outer=pattern.outer,
        start=pattern.local_start_step(ctx.facts),
        island=ctx.groups.get(ISLAND),
        island_size=pattern.island,
        compress=pattern.compress,
    )
