"""Extensions to ``fully_shard``: a log of gathered blocks and, on CPUs, overlap or a shared scratch buffer."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from weft.comm.link import Link
from weft.cost import ring_all_reduce_bytes
from weft.errors import Mismatch
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.sharding.collective_order import CollectiveOrder
from weft.patterns.model_parallel.sharding.fsdp_layout import fsdp_groups
from weft.patterns.model_parallel.sharding.fsdp_overlap import Overlap, OverlappedScatter

SAME_BLOCKS = (
    "Workers gather a block's parameters collectively, so all of them must run the same blocks in each step, in "
    "every replica. Move random or data-dependent choices into the block's forward (return x + keep * f(x)), have "
    "the task's blocks(model) return the modules that contain experts instead of the experts, or use --pattern "
    "allreduce"
)


@contextmanager
def explain_mismatch(layout: MeshLayout) -> Iterator[None]:
    """Add a hint to any ``Mismatch`` raised in this context, if parameters are sharded.

    The likely cause of such an error is that the workers ran different blocks.
    """
    try:
        yield
    except Mismatch as error:
        if layout.sharded == 1:
            raise
        raise Mismatch(f"{SAME_BLOCKS}. Details: {error.message}", error.ranks) from error


def gathered_gradient(param: Any) -> Tensor | None:
    """Return the unsharded gradient of FSDP's parameter ``param``, or None if it has none or was never gathered."""
    # SHARDING has checked the name, so its absence only means that FSDP has not assigned it yet.
    return param.unsharded_param.grad if hasattr(param, "_unsharded_param") else None


def is_reduced(param: Any) -> bool:
    """Return True if the next reduction of its block includes FSDP's parameter ``param``."""
    if not hasattr(param, "_unsharded_param"):
        return False
    return param.unsharded_param.requires_grad or param.unsharded_param.grad is not None


class GatherLog:
    """Records the order in which FSDP gathers blocks during a step, and which parameters receive a gradient."""

    def __init__(self) -> None:
        self.counting = True  # False during a placeholder batch, which has no real examples
        self.collectives: CollectiveOrder | None = None  # only with NCCL, because a link compares its calls itself
        self.overlap: Overlap | None = None  # only on CPUs between hosts
        #: Called with the output and the parameters of an all-gather, which is skipped if this returns True.
        self.substitute: Callable[[Tensor, Sequence[Any]], bool] | None = None
        self.begin()

    def begin(self) -> None:
        """Reset the log for a new step."""
        self.order = 0  # hash of the sequence of gathered blocks, compared across workers
        self.used: set[int] = set()  # parameter ids

    def note(self, block: int) -> None:
        self.order = (self.order * 1_000_003 + block + 1) % (2**31 - 1)
        if self.collectives is not None:
            self.collectives.check(block)

    def note_reduction(self, block: int, params: Sequence[Any]) -> None:
        if self.counting:
            self.used.update(id(p.sharded_param) for p in params if gathered_gradient(p) is not None)
        if self.collectives is None:
            return
        reduced = [index for index, p in enumerate(params) if is_reduced(p)]
        if reduced:
            self.collectives.check(hash((block, *reduced)))

    def watch(self, module: FSDPModule, block: int) -> None:
        """Wrap FSDP's post-backward hook for ``module`` to record which parameters received a gradient.

        This has to happen before the reduction, where FSDP replaces missing gradients with zeros.

        The wrapper also resets the block's FSDP state to idle, which reentrant activation checkpointing needs. FSDP
        prepares another backward pass only for an idle block, but normally resets the state only after the entire
        backward pass. A checkpointed block that runs several times would then keep only its last gradient.
        """
        from torch.distributed.fsdp._fully_shard._fsdp_common import TrainingState

        state = module._get_fsdp_state()
        for group in state._fsdp_param_groups:
            reduce = group.post_backward

            def note_used(*unused: Any, group: Any = group, reduce: Callable[..., None] = reduce) -> None:
                self.note_reduction(block, group.fsdp_params)
                reduce(*unused)
                state._training_state = TrainingState.IDLE

            vars(group)["post_backward"] = note_used


def install_hooks(model: nn.Module, log: GatherLog) -> None:
    """Make all sharded blocks of ``model`` report to ``log``. On GPUs, FSDP keeps its own buffers and streams."""
    is_cpu = all(p.is_cpu for p in model.parameters())
    scratch = ScratchBuffer() if is_cpu and log.overlap is None else None
    for k, module in enumerate(model.modules()):
        if isinstance(module, FSDPModule):
            log.watch(module, k)
            groups = module._get_fsdp_state()._fsdp_param_groups
            params = [param for group in groups for param in group.fsdp_params]
            module.set_custom_all_gather(cast(Any, LoggedGather(scratch, log, k, params)))
            # Each worker's gradient is already weighted by its examples, so the sum is the mean.
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
            if scratch is not None:
                module.set_custom_reduce_scatter(cast(Any, ScatterThroughScratch(scratch)))
            if log.overlap is not None and groups:
                (group,) = groups  # there are several only if parameters have different meshes
                log.overlap.watch(group, partial(log.note, k))
                module.set_custom_reduce_scatter(cast(Any, OverlappedScatter(log.overlap, group)))
            if is_cpu:
                # FSDP's own prefetching would hide nothing behind a synchronous collective, and Overlap looks further
                # ahead. Telling a block to prefetch itself disables it.
                module.set_modules_to_backward_prefetch([module])


def prepare_hybrid(model: nn.Module, replicas: Link) -> None:
    """Prepare a model whose gradients FSDP also sums over ``replicas``. Call this before ``install_hooks``."""

    def count_bytes(gradients: Tensor) -> None:
        replicas.traffic.sent(ring_all_reduce_bytes(gradients.nbytes, replicas.world))

    def reduce_all(params: Sequence[Any], reduce: Callable[..., None], *unused: Any) -> None:
        # FSDP adds a step's micro-batches in one flat tensor, so freezing a parameter must not change its size.
        for p in params:
            if hasattr(p, "_unsharded_param") and not is_reduced(p):
                p.unsharded_param.grad = torch.zeros_like(p.unsharded_param)
        reduce(*unused)

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_all_reduce_hook(count_bytes)
    for group in fsdp_groups(model):
        trained = [p for p in group.fsdp_params if p.sharded_param.requires_grad]
        vars(group)["post_backward"] = partial(reduce_all, trained, group.post_backward)


def keep_gathered_during_backward(model: FSDPModule) -> None:
    """Make the root reduce its gradients and free its parameters only when the whole backward pass has ended.

    By default, FSDP does so once the gradient reaches the model's input. That is too early if the input was computed
    by one of the model's own layers.
    """
    for group in model._get_fsdp_state()._fsdp_param_groups:
        vars(group)["_register_post_backward_hook"] = lambda args, kwargs: (args, kwargs)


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
    """An all-gather that reports to ``log``. Its output is stored in the scratch buffer, if there is one."""

    def __init__(self, scratch: ScratchBuffer | None, log: GatherLog, block: int, params: Sequence[Any]) -> None:
        self.scratch = scratch
        self.log = log
        self.block = block
        self.params = params

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return self.scratch.take(size, dtype) if self.scratch else torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        self.log.note(self.block)
        if self.log.substitute is not None and self.log.substitute(output_tensor, self.params):
            return None
        if self.log.overlap is not None and self.log.overlap.is_active:
            return self.log.overlap.all_gather(output_tensor, input_tensor)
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
