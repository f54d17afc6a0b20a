"""What Weft adds to torch's ``fully_shard``: one scratch buffer for all blocks, and a log of which blocks a step gathered."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather, ReduceScatter
from torch.distributed.fsdp._fully_shard._fsdp_common import TrainingState

from weft.errors import Mismatch
from weft.patterns.model_parallel.device_mesh import Layout

SAME_BLOCKS = (
    "All workers gather a block's parameters together, so all must run the same blocks at each step: let a block's forward decide what depends on chance or "
    "on examples (return x + keep * f(x)), have the task's blocks(model) return the modules that hold experts in place of the experts, or use "
    "--pattern allreduce"
)


@contextmanager
def explain_mismatch(layout: Layout) -> Iterator[None]:
    """Puts the likely cause before a Mismatch: workers that gather blocks together ran different ones."""
    try:
        yield
    except Mismatch as error:
        if layout.sharded == 1:
            raise
        raise Mismatch(f"{SAME_BLOCKS}. Here {error.message}", error.ranks) from error


class GatherLog:
    """The order in which a step gathered its blocks, and the parameters that this worker's examples used."""

    def __init__(self) -> None:
        self.counting = True  # False while a spare batch is computed, which belongs to no example
        self.begin()

    def begin(self) -> None:
        """Starts the log of a step."""
        self.order = 0  # a hash: equal on two workers if they gathered the same blocks in the same order
        self.used: set[int] = set()  # ids of parameters

    def note(self, block: int) -> None:
        self.order = (self.order * 1_000_003 + block + 1) % (2**31 - 1)

    def watch(self, module: FSDPModule) -> None:
        """Notes which of the module's parameters have a gradient, before torch gives zeros to those without one.

        A reentrant checkpoint runs the block's forward again within backward. fully_shard prepares that forward for a backward of its own only if the
        block is idle, and torch sets it idle only at the end of the whole backward: of a block that is used several times all gradients but the last
        would be lost. So this also sets a block idle once its gradients are reduced.
        """
        state = module._get_fsdp_state()
        for group in state._fsdp_param_groups:
            reduce = group.post_backward

            def note_used(*unused: Any, group: Any = group, reduce: Callable[..., None] = reduce) -> None:
                if self.counting:
                    gathered = [p for p in group.fsdp_params if hasattr(p, "_unsharded_param")]
                    self.used.update(id(p.sharded_param) for p in gathered if p.unsharded_param.grad is not None)
                reduce(*unused)
                state._training_state = TrainingState.IDLE

            vars(group)["post_backward"] = note_used


def install_hooks(model: nn.Module, log: GatherLog) -> None:
    """Has all sharded blocks of ``model`` exchange through one scratch buffer and write to ``log``."""
    scratch = ScratchBuffer()
    for k, module in enumerate(model.modules()):
        if isinstance(module, FSDPModule):
            log.watch(module)
            module.set_custom_all_gather(GatherThroughScratch(scratch, log, k))
            module.set_custom_reduce_scatter(ScatterThroughScratch(scratch))
            # Each worker's gradient is already weighted by its examples: the mean is their sum.
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
            # An exchange is done when its call returns: to gather the next block early would hide nothing and hold one block more. A block that
            # is told to prefetch itself, which it has already, prefetches none.
            module.set_modules_to_backward_prefetch([module])


class ScratchBuffer:
    """Memory for a block's gathered parameters and its unreduced gradients, allocated once.

    Fresh memory for each block would cost the kernel more than the copying. One buffer is enough for all blocks: an exchange is done when its call
    returns, and its result is copied out at once.
    """

    def __init__(self) -> None:
        self._memory = torch.empty(0, dtype=torch.uint8)

    def take(self, size: Sequence[int | torch.SymInt], dtype: torch.dtype) -> Tensor:
        nbytes = int(math.prod(size)) * dtype.itemsize
        if self._memory.numel() < nbytes:
            self._memory = torch.empty(0, dtype=torch.uint8)  # frees the old one before the new one is allocated
            self._memory = torch.empty(nbytes, dtype=torch.uint8)
        return self._memory[:nbytes].view(dtype).view(*size)


class GatherThroughScratch(AllGather):
    def __init__(self, scratch: ScratchBuffer, log: GatherLog, block: int) -> None:
        self.scratch, self.log, self.block = scratch, log, block

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return self.scratch.take(size, dtype)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        self.log.note(self.block)
        return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)


class ScatterThroughScratch(ReduceScatter):
    """fully_shard allocates by turns the input of a reduce-scatter, which goes into the scratch buffer, and its output, the gradient, which stays."""

    def __init__(self, scratch: ScratchBuffer) -> None:
        self.scratch, self.is_output = scratch, False

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        is_output, self.is_output = self.is_output, not self.is_output
        return torch.empty(*size, dtype=dtype, device=device) if is_output else self.scratch.take(size, dtype)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> Any:
        return dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group, async_op=async_op)
