"""Overlaps FSDP's collectives with computing on CPUs, which lack the streams that FSDP uses for that on GPUs.

The collectives run on a thread and a link of their own. Each micro-batch prefetches its blocks in the order in which
the previous one has used them, so it gathers only what that one needed. Sizes alone decide how much is in flight, which
keeps the order of the collectives equal on all workers.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from weft.comm.background_collectives import BackgroundCollectives
from weft.patterns.model_parallel.dtensors import local
from weft.patterns.model_parallel.planning.model_split import IN_FLIGHT_BYTES


class Reduction(NamedTuple):
    """A reduce-scatter in flight. ``additions`` pairs the gradients of earlier passes with its results."""

    future: Future[None]
    nbytes: int
    additions: list[tuple[Tensor, Tensor]]


class PendingGather(dist.Work):
    """The handle that FSDP waits for before it reads an all-gather's output."""

    def __init__(self, wait: Callable[[], None]) -> None:
        super().__init__()
        self._wait = wait

    def wait(self, timeout: Any = None) -> bool:
        self._wait()
        return True


class Overlap:
    """Prefetches blocks and defers reductions between ``begin`` and ``end``. At other times, FSDP's collectives block.

    Attributes:
        waited_s: The total time for which the passes have waited for collectives.
    """

    def __init__(self, collectives: BackgroundCollectives) -> None:
        self.collectives = collectives
        self.is_active = False
        self.waited_s = 0.0
        self._prefetches = True
        self._used: list[Any] = []  # FSDP's parameter groups, in the order in which this micro-batch has needed them
        self._expected: deque[Any] = deque()  # those that it has yet to need, if it repeats the previous one
        self._gather_bytes: dict[Any, int] = {}
        self._reductions: deque[Reduction] = deque()

    def watch(self, group: Any) -> None:
        """Hook FSDP's parameter group ``group``."""
        vars(group)["wait_for_unshard"] = partial(self._use, group, group.wait_for_unshard)
        vars(group)["post_forward"] = partial(self._after_forward, group.post_forward)
        vars(group)["post_backward"] = partial(self._reduce, group, group.post_backward)

    def begin(self) -> None:
        """Begin a micro-batch."""
        self.is_active = True
        self._expected = deque(self._used)
        self._used = []
        self._prefetches = True

    def stop_prefetching(self) -> None:
        """Prefetch nothing until the next micro-batch has ended, because the workers' orders differ in this one."""
        self._prefetches = False
        self._expected.clear()
        self._used = []

    def end(self) -> None:
        """Complete the gradients after the micro-batch's backward pass."""
        self.is_active = False
        barrier = self.collectives.barrier()  # or a worker that has run more blocks would wait for its timeout
        self._complete_reductions(0)
        self._wait(barrier)

    # Parameters

    def all_gather(self, output: Tensor, shards: Tensor) -> PendingGather:
        future = self.collectives.all_gather(output.view(self.collectives.link.world, -1), shards)
        return PendingGather(partial(self._wait, future))

    def _use(self, group: Any, wait_for_unshard: Callable[[], None]) -> None:
        if not (self.is_active and self._prefetches) or group._all_gather_result is None:
            wait_for_unshard()
            return
        self._used.append(group)
        self._gather_bytes[group] = group._all_gather_result.all_gather_output.nbytes
        self._advance_to(group)
        self._prefetch(in_flight_bytes=self._gather_bytes[group])
        wait_for_unshard()
        self._prefetch()

    def _after_forward(self, post_forward: Callable[..., Any], *args: Any) -> Any:
        """Prefetch once a block has been freed, because the last one is the first that the backward pass needs."""
        output = post_forward(*args)
        if self.is_active:
            self._prefetch()
        return output

    def _advance_to(self, group: Any) -> None:
        """Drop the expected blocks up to ``group``. If one was prefetched in vain, stop prefetching."""
        if group not in self._expected:
            return
        while (skipped := self._expected.popleft()) is not group:
            if skipped._all_gather_result is not None:  # it holds memory until the backward pass ends
                self._expected.clear()
                return

    def _prefetch(self, in_flight_bytes: int = 0) -> None:
        """Start to gather the next blocks that fit in ``IN_FLIGHT_BYTES``. A larger one must be the only one."""
        for group in self._expected:
            if group.is_unsharded:  # FSDP can gather it again only after it has been freed
                return
            if in_flight_bytes and in_flight_bytes + self._gather_bytes[group] > IN_FLIGHT_BYTES:
                return
            in_flight_bytes += self._gather_bytes[group]
            group.unshard()

    # Gradients

    def reduce_scatter(self, output: Tensor, gradients: Tensor, blocks: bool) -> None:
        future = self.collectives.reduce_scatter(output, gradients.view(self.collectives.link.world, -1))
        if blocks:
            self._wait(future)
        self._reductions.append(Reduction(future, gradients.nbytes, []))

    def make_room(self, nbytes: int) -> None:
        """Wait until a reduction of ``nbytes`` is the only one in flight, or fits in ``IN_FLIGHT_BYTES``."""
        self._complete_reductions(IN_FLIGHT_BYTES - nbytes)

    def _reduce(self, group: Any, post_backward: Callable[..., None], *unused: Any) -> None:
        """Call ``post_backward`` without the accumulated gradients, to which FSDP would add the result too early."""
        if not self.is_active:
            post_backward(*unused)
            return
        shards = [param.sharded_param for param in group.fsdp_params]
        accumulated = [(shard, shard.grad) for shard in shards if shard.grad is not None]
        for shard, _ in accumulated:
            shard.grad = None
        post_backward(*unused)
        for shard, total in accumulated:
            if shard.grad is not None:
                self._reductions[-1].additions.append((local(total), local(shard.grad)))
            shard.grad = total

    def _complete_reductions(self, remaining_bytes: int) -> None:
        """Wait for the oldest reductions, until at most ``remaining_bytes`` are in flight."""
        while self._reductions and sum(each.nbytes for each in self._reductions) > remaining_bytes:
            reduction = self._reductions.popleft()
            self._wait(reduction.future)
            for total, addend in reduction.additions:
                total.add_(addend)

    def _wait(self, future: Future[None]) -> None:
        begin = time.monotonic()
        future.result()
        self.waited_s += time.monotonic() - begin


class OverlappedScatter:
    """A reduce-scatter that returns before its output is complete, unless FSDP would cast that output."""

    def __init__(self, overlap: Overlap, param_group: Any) -> None:
        self.overlap = overlap
        self.param_group = param_group
        self.is_output = False  # FSDP allocates the input first, and then the output

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        if not self.is_output:
            self.overlap.make_room(size[0] * dtype.itemsize)
        self.is_output = not self.is_output
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> Any:
        if not self.overlap.is_active:
            return dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group, async_op=async_op)
        is_cast = self.param_group._orig_dtype not in (None, output_tensor.dtype)
        self.overlap.reduce_scatter(output_tensor, input_tensor, blocks=is_cast)
        return None
