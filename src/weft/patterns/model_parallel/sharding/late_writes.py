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

    def watch(self) -> None:
        """Begin to watch the parameters, which must be gathered."""
        self._versions = self._versions or [param.unsharded_param._version for param in self._params]

    def end_pass(self, is_gathered_throughout: bool) -> None:
        """Update the shards if the parameters have stayed gathered. Raise Incompatible if a write would be lost."""
        versions = self._versions
        self._versions = []
        for param, version in zip(self._params, versions, strict=False):
            gathered = param.unsharded_param
            if gathered._version != version:
                if not is_gathered_throughout:
                    raise lost_write(param)
                keep_write(param, gathered)
            elif is_gathered_throughout and gathered.dtype == param.sharded_param.dtype:
                copy_own_rows(param, gathered)  # a write through p.data leaves the version alone


class GatheredCopies:
    """The copies of blocks' parameters that ``evaluate`` has received. Only the latest one is kept alive."""

    def __init__(self) -> None:
        self._latest: tuple[Any, Tensor] | None = None
        self._earlier: list[tuple[Any, Tensor, int]] = []  # an empty alias of each, with its version

    def add(self, param: Any, copy: Tensor) -> None:
        self.flush()
        self._latest = (param, copy)

    def flush(self) -> None:
        """Apply the writes to the latest copy. Call this before a gather reads the shards."""
        if self._latest is None:
            return
        param, copy = self._latest
        self._latest = None
        if copy._version:
            keep_write(param, copy)
        with torch.inference_mode(False):
            alias = copy.detach()
            if type(alias) is Tensor:
                alias.data = alias.new_empty(0)  # it keeps the version counter
                self._earlier.append((param, alias, alias._version))

    def end_pass(self) -> None:
        self.flush()
        earlier = self._earlier
        self._earlier = []
        for param, alias, version in earlier:
            if alias._version != version:
                raise lost_write(param)


def keep_write(param: Any, gathered: Tensor) -> None:
    if gathered.dtype != param.sharded_param.dtype:
        raise lost_write(param)
    copy_own_rows(param, gathered)
    torch.autograd.graph.increment_version(param.sharded_param)


def copy_own_rows(param: Any, gathered: Tensor) -> None:
    values = local(gathered.data)
    shard = param.sharded_param._local_tensor.data
    start = param.mesh_info.shard_mesh_rank * ceil_div(len(values), param.mesh_info.shard_mesh_size)
    shard.copy_(values[start : start + len(shard)])


def lost_write(param: Any) -> Incompatible:
    return Incompatible(
        f"The task writes to parameter {param._param_fqn!r} in loss or evaluate, which it did not do in the preflight. "
        "The write would only change a gathered copy. Move it to the task's after_update(model)."
    )
