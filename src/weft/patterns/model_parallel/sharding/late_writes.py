"""Keeps or rejects the writes to gathered parameters that begin after the preflight, such as pruning after a warm-up.

FSDP frees a gathered parameter without looking at it, so such a write would be lost without notice.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.comm.link import Link, all_gather_object
from weft.engine.model.parameter_writes import WriteWatcher
from weft.engine.model.self_assignments import GET_DATA, SET_DATA
from weft.errors import Incompatible, Mismatch
from weft.patterns.model_parallel.dtensors import local
from weft.patterns.model_parallel.sharding.collective_order import compare
from weft.utils.arithmetic import ceil_div

USE_HOOK = "Move the write to the task's after_update(model)"


class LateWrites:
    """Passes the writes to the gathered values of FSDP's parameters ``params`` on to their shards.

    Args:
        changed: Receives the names of the parameters whose values a write has changed.
    """

    def __init__(self, params: Sequence[Any], changed: set[str]) -> None:
        self._params = params
        self._changed = changed
        self._watcher = WriteWatcher()
        self._is_watching = False
        self._gathered: dict[str, Tensor] = {}
        self._buffers: dict[str, Tensor] = {}  # the memory into which FSDP gathers each parameter
        self._written: set[str] = set()  # since the gather

    @property
    def has_assignments(self) -> bool:
        return self._watcher.has_assignments()

    def watch(self) -> None:
        """Begin to watch the parameters, which must be gathered."""
        if not self._gathered:  # FSDP creates these in its first gather, and keeps them
            self._gathered = {param._param_fqn: param.unsharded_param for param in self._params}
            self._buffers = {name: GET_DATA(p) for name, p in self._gathered.items() if type(p) is nn.Parameter}
        if not self._is_watching:
            self._is_watching = True
            self._watcher.begin(self._gathered)

    def end_forward(self, is_root: bool) -> None:
        if not self._is_watching:
            return
        self._update_shards()
        if is_root:  # this also keeps the writes that a watcher misses
            for param in self._params:
                if param.unsharded_param.dtype == param.sharded_param.dtype:
                    copy_own_rows(param, param.unsharded_param)
        self.watch()

    def release(self) -> None:
        """Update the shards, because FSDP is about to free the gathered parameters."""
        if self._is_watching:
            self._update_shards()
        # After ``p.data = ...``, a parameter would ignore all later gathers.
        for name in self._written & self._buffers.keys():
            SET_DATA(self._gathered[name], self._buffers[name])
        self._written.clear()

    def _update_shards(self) -> None:
        self._is_watching = False
        for write in self._watcher.end():
            self._written.add(write.name)
            if write.has_changed():
                param = next(param for param in self._params if param.unsharded_param is write.param)
                keep_write(param, write.param, write.describe())
                self._changed.add(write.name)


def digest_of_names(names: Collection[str]) -> int:
    return zlib.crc32(" ".join(sorted(names)).encode())


def check_same_writes(link: Link, changed: Collection[str]) -> None:
    """Raise Incompatible unless all workers have changed the same parameters. They must call this together."""
    try:
        compare(link, digest_of_names(changed))
    except Mismatch:
        by_rank = [set(names) for names in all_gather_object(link, sorted(changed))]
        name = min(set.union(*by_rank) - set.intersection(*by_rank))
        raise Incompatible(
            f"The task writes to parameter {name!r} on only some workers, for example in a block that the others skip. "
            f"The shards of the others would miss the change. {USE_HOOK}, or make it at the start of loss."
        ) from None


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
            keep_write(param, copy, f"writes to parameter {param._param_fqn!r} in evaluate")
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
                raise Incompatible(
                    f"The task writes to parameter {param._param_fqn!r} in evaluate after it has used another one. "
                    f"The write would only change a gathered copy. {USE_HOOK}."
                )


def keep_write(param: Any, gathered: Tensor, description: str) -> None:
    shard = param.sharded_param
    if (gathered.dtype, gathered.shape) != (shard.dtype, shard.shape):
        raise Incompatible(
            f"The task {description}, which it did not do in the preflight. The write changes a gathered copy of "
            f"{gathered.dtype} and shape {tuple(gathered.shape)}, from which the shards of {shard.dtype} and shape "
            f"{tuple(shard.shape)} cannot be updated. {USE_HOOK}, and keep the dtype and the shape."
        )
    copy_own_rows(param, gathered)
    torch.autograd.graph.increment_version(param.sharded_param)


def copy_own_rows(param: Any, gathered: Tensor) -> None:
    values = local(GET_DATA(gathered))
    shard = param.sharded_param._local_tensor.data
    start = param.mesh_info.shard_mesh_rank * ceil_div(len(values), param.mesh_info.shard_mesh_size)
    shard.copy_(values[start : start + len(shard)])
