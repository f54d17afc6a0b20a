"""Keeps or rejects the writes to gathered parameters that begin after the preflight, such as pruning after a warm-up.

FSDP frees a gathered parameter without looking at it, so such a write would be lost without notice.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from weft.errors import Incompatible
from weft.patterns.model_parallel.dtensors import local
from weft.utils.arithmetic import ceil_div


class LateWrites:
    """Watches the gathered values of FSDP's parameters ``params``."""

    def __init__(self, params: Sequence[Any]) -> None:
        self._params = params
        self._versions: list[int] = []  # empty if the current pass has not gathered the parameters
        self._copies: list[tuple[Any, Tensor]] = []

    def watch(self) -> None:
        """Begin to watch the parameters, which must be gathered."""
        self._versions = self._versions or [param.unsharded_param._version for param in self._params]

    def watch_copy(self, param: Any, copy: Tensor) -> None:
        """Also watch a new ``copy`` of ``param``, without keeping its memory alive."""
        alias = local(copy).detach()
        alias.data = alias.new_empty(0)  # it keeps the version counter
        self._copies.append((param, alias))

    @torch.no_grad()
    def end_pass(self, is_gathered_throughout: bool) -> None:
        """Update the shards if the parameters have stayed gathered. Raise Incompatible if a write would be lost."""
        lost = [param for param, alias in self._copies if alias._version]
        for param, version in zip(self._params, self._versions, strict=False):
            is_written = param.unsharded_param._version != version
            if is_gathered_throughout and param.unsharded_param.dtype == param.sharded_param.dtype:
                write_back(param)  # in any case, because a write through p.data leaves the version alone
                if is_written:
                    torch.autograd.graph.increment_version(param.sharded_param)
            elif is_written:
                lost.append(param)
        self._versions = []
        self._copies = []
        if lost:
            raise Incompatible(
                f"The task writes to parameter {lost[0]._param_fqn!r} in loss or evaluate, which it did not do in the "
                "preflight. The write would only change a gathered copy. Move it to the task's after_update(model)."
            )


def write_back(param: Any) -> None:
    """Copy this worker's rows of a gathered parameter to its shard."""
    gathered = local(param.unsharded_param.data)
    shard = param.sharded_param._local_tensor.data
    start = param.mesh_info.shard_mesh_rank * ceil_div(len(gathered), param.mesh_info.shard_mesh_size)
    shard.copy_(gathered[start : start + len(shard)])
