"""Applies ``fully_shard`` with Weft's hooks, which log and check its collectives, and speed them up on CPUs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, OffloadPolicy

from weft.comm.link import Link
from weft.cost import ring_all_reduce_bytes
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder
from weft.patterns.model_parallel.sharding.fsdp_layout import fsdp_groups, shard_module, unsharded_parameters
from weft.patterns.model_parallel.sharding.fsdp_overlap import Overlap, OverlappedScatter
from weft.patterns.model_parallel.sharding.gather_log import GatherLog

#: Receives the output of an all-gather, and each of its parameters' shard and gather dtype (None for the shard's own).
#: Returns True if it has completed the output itself.
Substitute = Callable[[Tensor, Sequence[tuple[Tensor, torch.dtype | None]]], bool]


def gathered_gradients(params: Sequence[Any]) -> dict[Tensor, Tensor]:
    """Return the unsharded gradients of those of FSDP's parameters ``params`` that have one, by their shards."""
    # SHARDING has checked the name, so its absence only means that FSDP has not assigned it yet.
    gathered = [p for p in params if hasattr(p, "_unsharded_param")]
    return {p.sharded_param: p.unsharded_param.grad for p in gathered if p.unsharded_param.grad is not None}


def is_reduced(param: Any) -> bool:
    """Return True if the next reduction of its block includes FSDP's parameter ``param``."""
    if not hasattr(param, "_unsharded_param"):
        return False
    return param.unsharded_param.requires_grad or param.unsharded_param.grad is not None


@dataclass
class Sharder:
    """Shards a task's or a script's model over ``mesh``, and takes part in FSDP's collectives from then on.

    Args:
        reshard: Whether to free a block's parameters between its forward and backward passes.
        replicas: The link along the mesh's outer axis, if FSDP also sums the gradients over replicas (HSDP).
        offloads: Whether the shards and their gradients stay in pinned host memory.
    """

    mesh: DeviceMesh
    reshard: bool
    replicas: Link | None = None
    offloads: bool = False
    log: GatherLog = field(default_factory=GatherLog)
    order: CollectiveOrder | None = None  # only with NCCL, because a link compares its calls itself
    overlap: Overlap | None = None  # only on CPUs between hosts
    substitute: Substitute | None = None

    def apply(
        self,
        model: nn.Module,
        blocks: Iterable[nn.Module],
        prepare: Callable[[nn.Module], None] = lambda part: None,
        reshard_root: bool = False,
        outside: Collection[str] = (),
        ignored: Collection[str] = (),
    ) -> None:
        """Shard each of the ``blocks``, and then the rest of ``model``, in place.

        Args:
            prepare: Receives each block and finally the model, just before it is sharded.
            reshard_root: Like ``reshard``, for the parameters outside the blocks.
            outside: The names of parameters that count as outside the blocks, although a block has them.
            ignored: The names of parameters that FSDP does not manage. It never manages scalars.
        """
        policy = CPUOffloadPolicy() if self.offloads else OffloadPolicy()

        def shard(module: nn.Module, excluded: Iterable[str], reshard: bool) -> None:
            prepare(module)
            left = set(map(model.get_parameter, excluded))
            params = [p for p in unsharded_parameters(module) if p not in left]
            shard_module(module, params, mesh=self.mesh, reshard_after_forward=reshard, offload_policy=policy)

        for block in blocks:
            shard(block, [*outside, *ignored], self.reshard)
        shard(model, ignored, reshard_root)
        # Workers may use different parameters of a block, but all must reduce the same set of gradients.
        cast(FSDPModule, model).set_reduce_scatter_unused_params(True)
        if self.replicas is not None:
            prepare_hybrid(model, self.replicas)
        self._install_hooks(model)

    def before_gather(self, block: int) -> None:
        self.log.note(block)
        if self.order is not None:
            self.order.check(block)

    def before_reduction(self, gradients: Mapping[Tensor, Tensor]) -> None:
        """Record which parameters have received a gradient. ``gradients`` maps their shards to unsharded gradients."""
        if self.log.counting:
            self.log.used.update(map(id, gradients))

    def _install_hooks(self, model: nn.Module) -> None:
        """Hook all sharded blocks of ``model``. On GPUs, FSDP keeps its own buffers and streams."""
        is_cpu = self.mesh.device_type == "cpu"
        scratch = ScratchBuffer() if is_cpu and self.overlap is None else None
        numbers = itertools.count()
        for module in model.modules():
            if not isinstance(module, FSDPModule):
                continue
            state = module._get_fsdp_state()
            for group in state._fsdp_param_groups:
                k = next(numbers)
                vars(group)["post_backward"] = partial(self._reduce, k, state, group, group.post_backward)
                # The public setters reject a module with several groups.
                group._all_gather_comm = cast(Any, LoggedGather(scratch, self, k, group.fsdp_params))
                if scratch is not None:
                    group._reduce_scatter_comm = cast(Any, ScatterThroughScratch(scratch))
                if self.overlap is not None:
                    self.overlap.watch(group)
                    group._reduce_scatter_comm = cast(Any, OverlappedScatter(self.overlap, group))
            # Each worker's gradient is already weighted by its examples, so the sum is the mean.
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
            if is_cpu:
                # FSDP's own prefetching would hide nothing behind a synchronous collective, and Overlap looks further
                # ahead. Telling a block to prefetch itself disables it.
                module.set_modules_to_backward_prefetch([module])

    def _reduce(self, block: int, state: Any, group: Any, reduce: Callable[..., None], *unused: Any) -> None:
        """Wrap ``reduce``, FSDP's post-backward hook, which replaces missing gradients with zeros.

        This also resets the block's FSDP state to idle, which reentrant activation checkpointing needs. FSDP prepares
        another backward pass only for an idle block, but normally resets the state only after the entire backward
        pass. A checkpointed block that runs several times would then keep only its last gradient.
        """
        from torch.distributed.fsdp._fully_shard._fsdp_common import TrainingState

        params = group.fsdp_params
        self.before_reduction(gathered_gradients(params))
        if self.order is not None and (reduced := [index for index, p in enumerate(params) if is_reduced(p)]):
            self.order.check(hash((block, *reduced)))
        reduce(*unused)
        state._training_state = TrainingState.IDLE


def prepare_hybrid(model: nn.Module, replicas: Link) -> None:
    """Prepare a model whose gradients FSDP also sums over ``replicas``. Call this before hooking it further."""

    def count_bytes(gradients: Tensor) -> None:
        replicas.traffic.sent(ring_all_reduce_bytes(gradients.nbytes, replicas.world))

    def reduce_all(group: Any, trained: Sequence[bool], reduce: Callable[..., None], *unused: Any) -> None:
        # FSDP adds a step's micro-batches in one flat tensor, so freezing a parameter must not change its size.
        for p in itertools.compress(group.fsdp_params, trained):
            if hasattr(p, "_unsharded_param") and not is_reduced(p):
                p.unsharded_param.grad = torch.zeros_like(p.unsharded_param)
        reduce(*unused)

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_all_reduce_hook(count_bytes)
    for group in fsdp_groups(model):
        trained = [p.sharded_param.requires_grad for p in group.fsdp_params]
        vars(group)["post_backward"] = partial(reduce_all, group, trained, group.post_backward)


def forget_forward(model: nn.Module) -> None:
    """Free the gathered parameters of ``model``. Call this after a forward pass that no backward pass will follow."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
            # FSDP prefetches by the order of forward passes, which must stay the same on all workers.
            for group in module._get_fsdp_state()._fsdp_param_groups:
                group._post_forward_indices.clear()
                getattr(group.comm_ctx, "post_forward_order", []).clear()  # absent until the first forward pass


class ScratchBuffer:
    """Reusable memory for FSDP's all-gather outputs and reduce-scatter inputs, which avoids an allocation per block.

    One buffer serves all blocks, because collectives are synchronous and their results are copied out immediately.
    """

    def __init__(self) -> None:
        self._memory = torch.empty(0, dtype=torch.uint8)

    def take(self, size: Sequence[int | torch.SymInt], dtype: torch.dtype) -> Tensor:
        nbytes = int(math.prod(size)) * dtype.itemsize
        if self._memory.numel() < nbytes:
            self._memory = torch.empty(0, dtype=torch.uint8)  # free the old buffer before allocating the new one
            self._memory = torch.empty(nbytes, dtype=torch.uint8)
        return self._memory[:nbytes].view(dtype).view(*size)


class LoggedGather:
    """An all-gather that reports to ``sharder``. Its output is stored in the scratch buffer, if there is one."""

    def __init__(self, scratch: ScratchBuffer | None, sharder: Sharder, block: int, params: Sequence[Any]) -> None:
        self.scratch = scratch
        self.sharder = sharder
        self.block = block
        self.params = params

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return self.scratch.take(size, dtype) if self.scratch else torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        sharder = self.sharder
        sharder.before_gather(self.block)
        if sharder.substitute is not None:
            shards = [(p.sharded_param, p.param_dtype) for p in self.params]
            if sharder.substitute(output_tensor, shards):
                return None
        if sharder.overlap is not None and sharder.overlap.is_active:
            return sharder.overlap.all_gather(output_tensor, input_tensor)
        return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)


class ScatterThroughScratch:
    """A reduce-scatter whose input is stored in the scratch buffer.

    FSDP calls ``allocate`` twice per reduce-scatter, first for the input and then for the output. The output becomes
    the gradient, so it gets its own memory.
    """

    def __init__(self, scratch: ScratchBuffer) -> None:
        self.scratch = scratch
        self.is_output = False

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        is_output = self.is_output
        self.is_output = not self.is_output
        return torch.empty(*size, dtype=dtype, device=device) if is_output else self.scratch.take(size, dtype)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> Any:
        return dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group, async_op=async_op)
