"""Conversion of a checkpoint for resuming under another pattern or number of workers.

All patterns save the model, the data position and the optimizer as a single process would. Pattern-specific state
(``Recovery.extra_state``) is kept if the new pattern uses the same layout. Otherwise it is merged into the optimizer
state where possible, and dropped where not.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from weft.config import COMMON_PART
from weft.engine.aspects import (
    CLIENTS,
    EXCHANGE_STATE,
    INNER,
    LOCAL,
    MODEL_VERSIONS,
    OUTER,
    OUTER_MOMENTUM,
    PERSONAL_STATE,
    SERVED,
    UNSENT,
)
from weft.engine.optimizers.optimizer_state import mean_state
from weft.engine.training.compressed_buffers import STATE, with_momentum

Parts = Mapping[str, Mapping[str, Any]]


def drop_extra_state(parts: Parts, kinds: Collection[str]) -> Parts:
    """Return a copy of a checkpoint without the given ``kinds`` of pattern-specific state.

    Two kinds are converted instead of discarded. Per-worker optimizer states are averaged into one, and momentum
    buffers that workers kept outside the optimizer are moved back into its state.
    """
    result = {name: dict(part) for name, part in parts.items()}
    first = result[COMMON_PART]
    exchange = first["exchange"] = dict(first["exchange"])
    if INNER in kinds:
        first["optimizer"] = mean_state([part["optimizer"] for part in result.values()])
        for name, part in result.items():
            if name != COMMON_PART:
                del part["optimizer"]
    if OUTER in kinds:
        del exchange[OUTER_MOMENTUM]
    for kind in {SERVED, MODEL_VERSIONS}.intersection(kinds):
        del exchange[kind]
    if CLIENTS in kinds:
        for part in (exchange, *result.values()):
            del part[CLIENTS]
    for kind in {PERSONAL_STATE, UNSENT, LOCAL}.intersection(kinds):
        for part in result.values():
            del part[kind]
    if EXCHANGE_STATE in kinds:
        saved = exchange.pop(STATE)
        worker_states = [part.pop(STATE) for part in result.values()]
        first["optimizer"] = with_momentum(first["optimizer"], saved, worker_states)
    return result
