"""Construction of a worker's replica and exchange for the ``localsgd`` pattern."""

from __future__ import annotations

import importlib
from typing import cast

from weft.engine.checks.finite_values import make_finite_check
from weft.engine.context import Context
from weft.engine.step.exchange import Exchange
from weft.engine.training.replica import Replica
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.patterns.local_sgd.streaming import StreamingAveraging


def make_replica(ctx: Context, pattern: LocalSGD) -> Replica:
    return cast(Replica, importlib.import_module(pattern.within.worker).make_replica(ctx, pattern.within))


def make_exchange(replica: Replica, pattern: LocalSGD) -> Exchange:
    exchange_class = StreamingAveraging if pattern.is_streaming else PeriodicAveraging
    return exchange_class(replica, pattern, make_finite_check(replica, replica.data))
