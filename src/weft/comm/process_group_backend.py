"""A torch.distributed backend that runs on Weft's links.

It lets fully_shard, DTensor and pipelines use any transport, with Weft's byte counts, tracing, mismatch checks and
timeouts. Calls are synchronous, so every Work is already complete. Over NCCL, ``nccl_groups`` is used instead.

Torch's backend API is stable only in C++, so its use is confined to this module.
tests/comm/test_process_group_backend.py covers what the model-parallel patterns need.
"""

# mypy: disable-error-code="override"
# Torch's stubs list two overloads of each collective, but a backend is only called with the first.

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import HashStore, _create_work_from_future  # type: ignore[attr-defined]
from torch.futures import Future

from weft.comm.float16 import widened
from weft.comm.link import Link, SoloLink
from weft.errors import CommError, Incompatible

BACKEND = "weft"
#: The links for the default group that torch is about to create, keyed by their ranks. They are passed here because the
#: group's constructor takes no argument of ours.
_LINKS: dict[tuple[int, ...], Link] = {}


class LinkGroup(dist.ProcessGroup):
    """A torch process group that runs its collectives on a Weft link.

    Args:
        links: The links of all available groups, keyed by their global ranks.
        ranks: Global ranks of this group.
    """

    def __init__(self, links: Mapping[tuple[int, ...], Link], ranks: tuple[int, ...]) -> None:
        self.link = links[ranks]
        self.links = links
        super().__init__(self.link.rank, self.link.world)  # type: ignore[call-arg]  # a Python group has no store

    def new_group(self, ranks: Sequence[int], **_: Any) -> LinkGroup | None:
        """Create a subgroup. Torch calls this on the default group, on every rank for every subgroup."""
        if self.link.rank not in ranks:
            return None
        if len(ranks) == 1:
            return LinkGroup({tuple(ranks): SoloLink()}, tuple(ranks))
        if tuple(ranks) not in self.links:
            raise CommError(
                f"Cannot create a process group for ranks {list(ranks)}, because the pattern did not declare that "
                "group. Add it to Pattern.groups."
            )
        return LinkGroup(self.links, tuple(ranks))

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> str:
        """The name by which functional collectives find this group. The inherited property requires a C++ backend."""
        return str(dist.distributed_c10d._world.pg_names[self])

    def allreduce(self, tensors: Sequence[Tensor], opts: Any = None) -> Any:
        op = opts.reduceOp if opts is not None else dist.ReduceOp.SUM
        if op == dist.ReduceOp.MAX:
            self.link.all_reduce(tensors, "max")
        elif op == dist.ReduceOp.MIN:
            negative = [-t for t in tensors]
            self.link.all_reduce(negative, "max")
            for tensor, n in zip(tensors, negative, strict=True):
                torch.neg(n, out=tensor)
        elif op == dist.ReduceOp.SUM:
            self.link.all_reduce(tensors)
        elif op == dist.ReduceOp.AVG:
            with widened(tensors) as sums:
                self.link.all_reduce(sums)
                torch._foreach_div_(sums, self.link.world)
        else:
            raise Incompatible(
                f"Weft's torch.distributed backend does not support the reduction {op}. Use sum, avg, max or min."
            )
        return done(list(tensors))

    allreduce_coalesced = allreduce

    def all_gather_single(self, output: Tensor, mine: Tensor, opts: Any = None) -> Any:
        self.link.all_gather_into(output.view(self.link.world, -1), mine.reshape(-1))
        return done(output)

    def all_gather_single_coalesced(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any = None) -> Any:
        for output, mine in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, mine)
        return done(list(outputs))

    def allgather(self, outputs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Any = None) -> Any:
        for into, mine in zip(outputs, inputs, strict=True):
            for output, part in zip(into, self.link.all_gather(mine.reshape(-1)), strict=True):
                output.copy_(part.view(output.shape))
        return done([list(into) for into in outputs])

    def reduce_scatter_single(self, output: Tensor, given: Tensor, opts: Any = None) -> Any:
        op = opts.reduceOp if opts is not None else dist.ReduceOp.SUM
        rows = given.reshape(self.link.world, -1)
        if op == dist.ReduceOp.SUM:
            self.link.reduce_scatter(output.view(-1), rows)
        elif op == dist.ReduceOp.AVG:
            with widened([output.view(-1)]) as (total,):
                self.link.reduce_scatter(total, rows.to(total.dtype))
                total.div_(self.link.world)
        else:  # rare, and never part of a training step
            reduced = rows.clone()
            self.allreduce([reduced], opts)
            output.view(-1).copy_(reduced[self.link.rank])
        return done(output)

    def reduce_scatter_single_coalesced(
        self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any = None
    ) -> Any:
        for output, given in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, given, opts)
        return done(list(outputs))

    def broadcast(self, tensors: Sequence[Tensor], opts: Any = None) -> Any:
        self.link.broadcast(tensors, opts.rootRank if opts is not None else 0)
        return done(list(tensors))

    def scatter(self, outputs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], opts: Any = None) -> Any:
        """Scatter by broadcasting all parts to every rank. This is inefficient, but training steps do not use it."""
        root = opts.rootRank if opts is not None else 0
        (output,) = outputs
        numel = output.numel()
        all_parts = output.new_empty(self.link.world * numel)
        if self.link.rank == root:
            torch.cat([part.reshape(-1) for part in inputs[0]], out=all_parts)
        self.link.broadcast([all_parts], root)
        output.copy_(all_parts.view(self.link.world, *output.shape)[self.link.rank])
        return done(list(outputs))

    def barrier(self, opts: Any = None) -> Any:
        self.link.barrier()
        return done([])


def done(value: Any) -> Any:
    """Return a completed Work whose result is ``value``."""
    future: Future[Any] = Future()
    future.set_result(value)
    return _create_work_from_future(future)


def _make(store: Any, rank: int, world: int, timeout: Any) -> LinkGroup:
    return LinkGroup(dict(_LINKS), tuple(range(world)))


def check_no_default_group() -> None:
    if dist.is_initialized():
        raise CommError(
            "torch.distributed already has a default process group in this process, but Weft needs to create its "
            "own. Remove the call to init_process_group()."
        )


@contextmanager
def process_groups(world: Link, groups: Mapping[tuple[int, ...], Link] | None = None) -> Iterator[None]:
    """Install the link ``world`` as torch's default process group for the duration of the block.

    Nested blocks with the same link reuse the group.

    Args:
        world: Link among all ranks.
        groups: Links for subgroups, keyed by their global ranks.

    Raises:
        CommError: If this process already has a different default group.
    """
    if dist.is_initialized() and getattr(dist.group.WORLD, "link", None) is world:
        yield
        return
    check_no_default_group()
    if BACKEND.upper() not in dist.Backend._plugins:
        dist.Backend.register_backend(BACKEND, _make, devices=["cpu", "cuda"])
    _LINKS.update(groups or {})
    _LINKS[tuple(range(world.world))] = world
    try:
        # The store is unused, because the links are already connected.
        dist.init_process_group(BACKEND, store=HashStore(), rank=world.rank, world_size=world.world)
    finally:
        _LINKS.clear()
    try:
        yield
    finally:
        dist.destroy_process_group()
