"""Catches the operations that use a parameter while it is sharded, at no cost to any other operation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from weft.engine.model.self_assignments import GET_DATA, SET_DATA
from weft.patterns.model_parallel.dtensors import is_safe_when_sharded
from weft.patterns.model_parallel.torch_functions import SETS_REQUIRES_GRAD


def access_data(gathered: Tensor, value: Tensor | None = None) -> Tensor | None:
    """Return ``gathered.data``, or assign ``value`` to it, in a way that lets ``late_writes`` notice a write."""
    is_copy = not isinstance(gathered, nn.Parameter)  # only its version counter is watched
    if value is None:
        return gathered.detach() if is_copy else gathered.data
    if is_copy:
        gathered.detach().copy_(value.detach())
    else:
        gathered.data = value
    return None


class OutsideUses:
    """Passes ``gather(param)`` to the operations that need the values of one of FSDP's parameters ``params``."""

    def __init__(self, params: Sequence[Any], gather: Callable[[Any], Tensor]) -> None:
        by_shard = {id(param.sharded_param): param for param in params}

        class WatchedShard(DTensor):
            __slots__ = ()

            @classmethod
            def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                kwargs = kwargs or {}
                if not is_safe_when_sharded(func, args, kwargs):
                    args, kwargs = tree_map_only(cls, lambda shard: gather(by_shard[id(shard)]), (args, kwargs))
                    return access_data(*args) if func in (GET_DATA, SET_DATA) else func(*args, **kwargs)
                with torch._C.DisableTorchFunctionSubclass():
                    if func in SETS_REQUIRES_GRAD and hasattr(param := by_shard[id(args[0])], "_unsharded_param"):
                        func(param.unsharded_param, *args[1:], **kwargs)
                    return func(*args, **kwargs)

        WatchedShard.__name__ = WatchedShard.__qualname__ = DTensor.__name__  # as it appears in messages
        self._shards = [param.sharded_param for param in params]
        self._class = WatchedShard

    @contextmanager
    def watching(self) -> Iterator[None]:
        for shard in self._shards:
            shard.__class__ = self._class
        try:
            yield
        finally:
            for shard in self._shards:
                shard.__class__ = DTensor
