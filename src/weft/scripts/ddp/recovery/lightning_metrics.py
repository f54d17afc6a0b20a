"""The running values behind Lightning's ``self.log``, which its checkpoints do not hold."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any

#: The attributes that are state, by class. The live state restores them, once ``recreate`` has made their holders.
STATE = {
    "_LoggerConnector": (
        "_progress_bar_metrics",
        "_logged_metrics",
        "_callback_metrics",
        "_current_fx",
        "_first_loop_iter",
    ),
    "_ResultMetric": ("value", "cumulated_batch_size", "has_reset", "_forward_cache", "_computed", "_update_count"),
}


def state_parts(value: Any) -> Mapping[Any, Any] | None:
    kind = type(value).__name__
    if kind == "_ResultCollection":
        return dict(value)
    if kind not in STATE:
        return None
    return {name: part for name, part in vars(value).items() if name in STATE[kind]}


def describe(trainer: Any) -> dict[str, Any]:
    """Return the arguments with which each training value was logged."""
    described = {}
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        meta = result.meta
        if meta.sync.group is not None:  # a process group cannot be saved, so the restore reports this value
            continue
        fields = {field.name: getattr(meta, field.name) for field in dataclasses.fields(meta) if field.name != "_sync"}
        described[key] = {
            "meta": fields | {"reduce_fx": meta.reduce_fx.__name__},
            "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
            "is_synced": meta.sync.fn == trainer.strategy.reduce,
            "is_tensor": result.is_tensor,
        }
    return described


def recreate(trainer: Any, package: ModuleType, described: Mapping[str, Any]) -> None:
    """Create an empty result for each value that ``describe`` has listed, in the order in which ranks reduce them."""
    module = sys.modules[f"{package.__name__}.trainer.connectors.logger_connector.result"]
    model = trainer.lightning_module
    results = trainer.fit_loop.epoch_loop._results
    for key, each in described.items():
        meta = module._Metadata(**each["meta"])
        meta.sync = module._Sync(fn=trainer.strategy.reduce if each["is_synced"] else None, **each["sync"])
        result = module._ResultMetric(meta, each["is_tensor"]).to(model.device)
        if not each["is_tensor"]:
            result.value = model.get_submodule(meta.metric_attribute)
        results.pop(key, None)
        results[key] = result
