"""Helpers for calling a task's loss under ``torch.func.vmap``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

#: The tolerance for per-example gradients, relative to their largest magnitude. It also applies to losses.
TOLERANCE = {torch.float64: 1e-9, torch.float32: 1e-3}


@contextlib.contextmanager
def substituted(model: nn.Module, views: Mapping[nn.Parameter, Tensor]) -> Iterator[None]:
    """Replace parameters temporarily. ``functional_call`` fails to restore a module that is registered twice."""
    with contextlib.ExitStack() as undo:
        if views:
            for module in model.modules():
                params: dict[str, Any] = module._parameters
                undo.callback(params.update, dict(params))
                params.update({name: views[p] for name, p in params.items() if p in views})
        yield
