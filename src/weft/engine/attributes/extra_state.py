"""Support for ``Module.get_extra_state``, which puts arbitrary objects into a state_dict."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any, cast

import torch
from torch import nn
from torch.nn.modules.module import _EXTRA_STATE_KEY_SUFFIX

from weft.engine.model.saved_tensors import place_like


def with_extra_state(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield (state_dict key, module) for each module that has extra state."""
    for name, module in model.named_modules():
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            yield f"{name}.{_EXTRA_STATE_KEY_SUFFIX}" if name else _EXTRA_STATE_KEY_SUFFIX, module


def tensors_of(model: nn.Module) -> dict[str, Any]:
    """Return the model's state_dict without extra state."""
    extra = {name for name, _ in with_extra_state(model)}
    return {name: value for name, value in model.state_dict().items() if name not in extra}


def place_extra_state(model: nn.Module, state: Mapping[str, Any], device: torch.device) -> Mapping[str, Any]:
    """Return the state_dict ``state`` with the tensors in its extra state placed for a model on ``device``."""
    placed: Any = copy.copy(state)  # keeps the module versions in ``_metadata``
    for name, module in with_extra_state(model):
        if name in state:
            placed[name] = place_like(state[name], module.get_extra_state(), device)
    return cast(Mapping[str, Any], placed)


def load_extra_state(model: nn.Module, state: Mapping[str, Any]) -> None:
    """Load only the extra state from the state_dict ``state``."""
    for name, module in with_extra_state(model):
        if name in state:
            module.set_extra_state(state[name])
