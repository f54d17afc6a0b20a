"""Loading of optimizer state in its saved dtypes.

``Optimizer.load_state_dict`` casts all state to its parameter's dtype, which would round the float32 momentum of a
bfloat16 weight, or turn indices into floats.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from weft.engine.optimizers.combined_optimizer import parts_of
from weft.engine.optimizers.elementwise_optimizers import PER_PARAMETER
from weft.engine.optimizers.tensor_subclasses import is_subclass_tensor, rebuild_subclasses
from weft.resilience.checkpoint import StoredTensor


def load_exactly(optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Load the result of ``flatten_subclasses(optimizer.state_dict())`` without changing any of its values."""
    params = _params_by_index(optimizer, saved)
    device = next((p.device for p in params.values()), torch.device("cpu"))
    state = dict(saved)
    if "state" in state:
        state["state"] = {
            index: rebuild_subclasses(entries, optimizer, params[index].device if index in params else device)
            for index, entries in state["state"].items()
        }
    # An override of load_state_dict or a hook may convert the state before torch's loader receives it.
    received = [rebuild_subclasses(state, optimizer, device)]

    def undo_casts(_: Optimizer) -> None:
        states = received[-1].get("state", {})
        for index, p in _params_by_index(optimizer, received[-1]).items():
            loaded = optimizer.state.get(p)
            entries = states.get(index)
            if isinstance(loaded, dict) and isinstance(entries, dict):
                for key in (loaded.keys() & entries.keys()) - {"step"}:  # a fused optimizer needs that in float32
                    loaded[key] = _without_cast(loaded[key], entries[key], p.dtype)
            elif loaded is not None:
                optimizer.state[p] = _without_cast(loaded, entries, p.dtype)

    with ExitStack() as hooks:
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):  # a framework's wrapper may skip Optimizer.__init__
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(lambda _, given: received.append(given)))
            # The optimizer's own code that follows torch's loader must already see the exact values.
            hooks.enter_context(optimizer.register_load_state_dict_post_hook(undo_casts, prepend=True))
        optimizer.load_state_dict(received[0])
    undo_casts(optimizer)  # a loader of its own calls no hooks


def _params_by_index(optimizer: Optimizer, state: Mapping[str, Any]) -> dict[Any, Tensor]:
    indices = [index for group in state.get("param_groups", ()) for index in group["params"]]
    params = [p for group in optimizer.param_groups for p in group["params"]]
    return dict(zip(indices, params, strict=False))


def _without_cast(loaded: Any, saved: Any, dtype: torch.dtype) -> Any:
    """Return ``loaded`` with the values of ``saved`` wherever torch has converted them for a parameter of ``dtype``."""
    if isinstance(saved, str):  # torch takes it for a container, and garbles it
        return saved
    if isinstance(saved, Tensor) and isinstance(loaded, Tensor):
        if loaded.dtype != dtype or saved.dtype == dtype:
            return loaded
        return saved if is_subclass_tensor(saved) else saved.to(loaded.device, copy=True)
    if isinstance(saved, dict) and isinstance(loaded, dict) and saved.keys() == loaded.keys():
        return type(saved)({key: _without_cast(loaded[key], value, dtype) for key, value in saved.items()})
    if type(saved) in (list, tuple) and type(loaded) is type(saved) and len(loaded) == len(saved):
        return type(saved)(_without_cast(*pair, dtype) for pair in zip(loaded, saved, strict=True))
    return loaded


def adopt_dtypes(
    saved: Mapping[str, Any], weights: Mapping[Any, Any], optimizer: Optimizer, params: Mapping[Any, Tensor]
) -> None:
    """Convert the ``saved`` optimizer state of each parameter whose dtype the task has changed since the checkpoint.

    This concerns only torch's optimizers, which need their state in the parameter's dtype. State that had a dtype of
    its own keeps it. ``weights`` is the checkpoint's model, with the same keys as ``params`` and the state.
    """
    bases = {base for part in parts_of(optimizer) for base in type(part).__mro__}
    if not any(base.__module__.startswith("torch.optim.") for base in bases - {Optimizer}):
        return
    for name, p in params.items():
        old_dtype = getattr(weights.get(name), "dtype", p.dtype)
        if old_dtype == p.dtype:
            continue
        entries = saved["state"].get(name, {})
        initial = optimizer.state.get(p, {})  # the task may have created state in another dtype
        for key, value in entries.items():
            if isinstance(value, Tensor | StoredTensor) and value.dtype == old_dtype and key not in PER_PARAMETER:
                entries[key] = value.to(getattr(initial.get(key), "dtype", p.dtype))
