"""The shared-memory link. It computes the steps of each distinct collective call once and caches them."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

from weft.comm.link import DEADLINE_S, Op, RoutingLink, Traffic, check_op
from weft.comm.shm.arrays import flat_of, write_back
from weft.comm.shm.plan import OUTSIDE, SCATTERED, CachedAllReduce, CachedCalls, CallPlan, make_cached_calls, make_plan
from weft.comm.shm.region import (
    ARRIVED,
    BROKEN,
    LINE,
    Region,
    align,
)
from weft.comm.shm.sync import RankSync
from weft.comm.shm.transfers import Transfers
from weft.errors import CommError
from weft.utils.dtype_names import dtype_name

if TYPE_CHECKING:
    import torch

T = TypeVar("T")

FAST_POLLS = 12  # polls of a counter before reading the clock; about half a microsecond in total
MAX_PLANS = 256


def _cached(cache: dict[Hashable, T], key: Hashable, make: Callable[[], T]) -> T:
    """Return the entry for ``key``, and make it if it is missing. A full cache is emptied first."""
    entry = cache.get(key)
    if entry is None:
        if len(cache) >= MAX_PLANS:
            cache.clear()
        entry = cache[key] = make()
    return entry


class ShmLink(RoutingLink):
    """A link that runs collectives through the shared memory ``region``.

    Create it in the rank's own process, and make one call at a time. If a rank fails, all ranks raise its error. The
    contents of the call's buffers are then undefined, and the link cannot be used again.

    Args:
        members: Process IDs in rank order, for error messages. Defaults to 0 to world-1.
    """

    transport = "shm"

    def __init__(
        self, region: Region, rank: int, deadline_s: float = DEADLINE_S, *, members: Sequence[int] = ()
    ) -> None:
        import torch

        self.region = region
        self.rank = rank
        self.world = region.world
        self.deadline_s = deadline_s
        self._heap_start = torch.frombuffer(region.memory, dtype=torch.uint8).data_ptr() + region.heap(rank)
        self._heap_used = 0
        self._words = region.words
        self._ranks = RankSync(region, rank, deadline_s, tuple(members) or tuple(range(region.world)))
        self._transfers = Transfers(region, rank, self._ranks)
        self._plans: dict[Hashable, CallPlan] = {}
        self._kept: dict[int, CachedAllReduce] = {}  # keyed by the ID of a heap buffer, which the entry keeps alive
        self._again: dict[Hashable, CachedCalls] = {}
        self._error: CommError | None = None

    @property
    def traffic(self) -> Traffic:
        return self._ranks.traffic

    @traffic.setter
    def traffic(self, traffic: Traffic) -> None:
        """Share the statistics of an enclosing link."""
        self._ranks.traffic = traffic

    def allocate(self, numel: int, dtype: torch.dtype) -> torch.Tensor:
        """Return a zeroed flat buffer in the shared heap, or an ordinary tensor if it does not fit there."""
        import torch

        start = align(self._heap_used, LINE)
        nbytes = numel * dtype.itemsize
        if numel == 0 or start + nbytes > self.region.nbytes_per_rank:
            return torch.zeros(numel, dtype=dtype)
        self._heap_used = start + nbytes
        offset = self.region.heap(self.rank) + start
        return torch.frombuffer(self.region.memory, dtype=dtype, count=numel, offset=offset)

    def views(self, buffer: torch.Tensor) -> list[torch.Tensor]:
        import torch

        if (offset := self._place(buffer)) < 0:
            return []
        heaps = [self.region.heap(rank) + offset for rank in range(self.world)]
        memory = self.region.memory
        dtype = buffer.dtype
        numel = buffer.numel()
        return [torch.frombuffer(memory, dtype=dtype, count=numel, offset=heap).view(buffer.shape) for heap in heaps]

    def all_reduce(self, buffers: Sequence[torch.Tensor], op: Op = "sum") -> None:
        if len(buffers) == 1 and not self.purpose and (kept := self._kept.get(id(buffers[0]))) is not None:
            if kept[1].is_set_to(buffers[0]) and kept[2] == op and self._error is None:
                self._all_reduce_cached(kept)
                return
        check_op(op)
        self.traffic.bytes_sent += self.all_reduce_bytes(self._exchange("all_reduce", op, buffers))
        if len(buffers) == 1 and self.world > 1 and not self.purpose:
            self._keep(buffers[0], op)

    def broadcast(self, buffers: Sequence[torch.Tensor], root: int = 0) -> None:
        self._check_root(root)
        nbytes = self._exchange("broadcast", root, buffers)
        if self.rank == root:
            self.traffic.bytes_sent += (self.world - 1) * nbytes

    def barrier(self) -> None:
        self._exchange("barrier", "", ())

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        import torch

        if self.world == 1:
            return [tensor.detach().clone()]
        length, *rest = tensor.shape or (1,)
        plan = self._plan_of("all_gather", tensor, ", ".join(map(str, ["any", *rest])) if tensor.dim() else "")
        gathered = self._run(plan, self._transfers.gather, flat_of(tensor), tensor.dtype, length, math.prod(rest))
        self.traffic.bytes_sent += (self.world - 1) * tensor.nbytes
        return [torch.as_tensor(each).view((n, *rest) if tensor.dim() else ()) for n, each in gathered]

    def all_gather_into(self, whole: torch.Tensor, mine: torch.Tensor) -> None:
        if self.world == 1:
            whole[0].copy_(mine)
            return
        self._run(self._plan_of("all_gather_into", mine, mine.numel()), self._transfers.gather_into, whole, mine)
        self.traffic.bytes_sent += (self.world - 1) * mine.nbytes

    def reduce_scatter(self, mine: torch.Tensor, given: torch.Tensor) -> None:
        if self.world == 1:
            mine.copy_(given[0])
            return
        self._run(self._plan_of("reduce_scatter", mine, mine.numel()), self._transfers.reduce_scatter, mine, given)
        self.traffic.bytes_sent += (self.world - 1) * mine.nbytes

    def route(
        self, sends: Mapping[int, torch.Tensor], receives: Mapping[int, torch.Tensor], longest: torch.Tensor
    ) -> None:
        self._run(
            self._plan_of("all_to_all", longest, longest.numel()), self._transfers.route, sends, receives, longest
        )
        self.traffic.bytes_sent += sum(tensor.nbytes for tensor in sends.values())

    def _plan_of(self, name: str, mine: torch.Tensor, shape: int | str) -> CallPlan:
        text = f"{name} of {dtype_name(mine.dtype)}[{shape}]"
        text = f"{self.purpose}: {text}" if self.purpose else text
        return _cached(self._plans, (self._ranks.calls & 1, text), lambda: CallPlan(text))

    def all_reduce_bytes(self, nbytes: int) -> int:
        """Return the number of bytes that this rank reads from and writes to other ranks' memory in an all-reduce.

        For p ranks, this is about 2(p-1)/p of ``nbytes``, the same as in a ring (Patarasuk & Yuan 2009).
        """
        first = nbytes * self.rank // self.world
        last = nbytes * (self.rank + 1) // self.world
        return 2 * (self.world - 1) * (last - first)

    def interrupt(self, error: CommError) -> None:
        self._ranks.interruption = error

    def fail(self, error: CommError) -> None:
        if self._error is None:
            self._error = self._ranks.publish_error(error)

    def close(self) -> None:
        if self._error is None:
            self._ranks.close()
            self._error = CommError("It was closed.")
        self._plans.clear()
        self._kept.clear()
        self._again.clear()

    # Executing calls

    def _exchange(self, name: str, argument: str | int, buffers: Sequence[torch.Tensor]) -> int:
        """Run an all-reduce, broadcast or barrier, and return the total size of its buffers in bytes."""
        if self.world == 1:
            return 0
        parity = self._ranks.calls & 1
        places = [(self._place(buffer), buffer.shape, buffer.dtype) for buffer in buffers]
        key = (self.purpose, parity, name, argument, *places)
        make = functools.partial(make_plan, self.region, self.rank, name, argument, places, parity, self.purpose)
        plan = _cached(self._plans, key, make)
        arrays = [flat_of(buffer) if home is None else home for buffer, home in zip(buffers, plan.homes, strict=True)]
        self._run(plan, self._transfers.reduce_or_broadcast, arrays)
        for i in plan.scattered:
            write_back(buffers[i], arrays[i])
        return plan.nbytes

    def _keep(self, buffer: torch.Tensor, op: Op) -> None:
        """Cache a fast path for later all-reduces of this buffer, if it is in the heap."""
        place = (self._place(buffer), buffer.shape, buffer.dtype)
        if place[0] < 0 or not buffer.numel():
            return
        calls = _cached(self._again, (op, place), lambda: make_cached_calls(self.region, self.rank, op, place))
        if len(self._kept) >= MAX_PLANS:
            self._kept.clear()
        sent = self.all_reduce_bytes(buffer.nbytes)
        self._kept[id(buffer)] = CachedAllReduce(buffer, buffer.detach(), op, sent, calls)

    def _all_reduce_cached(self, kept: CachedAllReduce) -> None:
        """Repeat an all-reduce from its cache entry ``kept``.

        This is an inlined version of ``_exchange``, because Python overhead dominates small calls. For the same reason,
        it does not time very short waits or the reduction of small buffers.
        """
        words = self._words
        traffic = self.traffic
        ranks = self._ranks
        parity = ranks.calls & 1
        ranks.now, signature, my_signature, stage, home, others, work, second_sync = kept[4][parity]
        if traffic.on_call is not None:
            traffic.on_call(ranks.calls + 1, ranks.now.text)
        try:
            if ranks.published_calls[parity] is not ranks.now:
                ranks.publish_call()
                ranks.published_calls[parity] = ranks.now
            stage[:] = home
            words[my_signature] = signature
            ranks.count = words[ranks.mine + ARRIVED] = target = ranks.count + 1
            agreed = True
            for arrived, their_signature in others:
                looks = FAST_POLLS
                while words[arrived] < target:
                    if looks:
                        looks -= 1
                        continue
                    before = perf_counter()
                    ranks.wait_until(before, self.deadline_s)
                    ranks.wait(arrived, target)
                    traffic.waited(before, perf_counter())
                if words[their_signature] != signature:
                    agreed = False
            if words[BROKEN]:
                ranks.raise_peer_error()
            ranks.passed = target
            if not agreed:
                ranks.raise_mismatch()
            if second_sync:
                self._work_and_sync(work)
            else:
                for step in work:
                    step()
        except BaseException as error:
            self._error = ranks.publish_error(error)
            raise
        ranks.calls += 1
        traffic.messages += 1
        traffic.bytes_sent += kept[3]
        if traffic.on_call is not None:
            traffic.on_call(ranks.calls, None)

    def _work_and_sync(self, work: Sequence[Callable[[], object]]) -> None:
        words = self._words
        traffic = self.traffic
        ranks = self._ranks
        began = perf_counter()
        ranks.wait_until(began, self.deadline_s)
        for step in work:
            if words[BROKEN]:
                ranks.raise_peer_error()
            step()
        ranks.sync()
        traffic.busy_s += perf_counter() - began

    def _place(self, buffer: torch.Tensor) -> int:
        if not buffer.is_contiguous():
            return SCATTERED
        offset = buffer.data_ptr() - self._heap_start
        return offset if 0 <= offset < self._heap_used else OUTSIDE

    def _run(self, plan: CallPlan, body: Callable[..., T], *args: Any) -> T:
        """Run ``body(plan, *args)`` as one collective call and record its duration.

        An error makes the link unusable.
        """
        if self._error is not None:
            raise type(self._error)(
                f"Cannot run {plan.text}, because the shared memory connection is no longer usable. {self._error}",
                self._error.ranks,
            )
        traffic = self.traffic
        started = perf_counter()
        waited = traffic.wait_s
        self._ranks.now = plan
        self._ranks.wait_until(started, self.deadline_s)
        traffic.call(self._ranks.calls + 1, plan.text)
        try:
            result = body(plan, *args)
        except BaseException as error:
            self._error = self._ranks.publish_error(error)
            raise
        self._ranks.calls += 1
        traffic.call(self._ranks.calls, None)
        traffic.busy_s += perf_counter() - started - (traffic.wait_s - waited)
        return result
