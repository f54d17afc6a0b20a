"""Collectives that run over any ``Endpoint``.

By default, the all-reduce algorithm is chosen from the message size, world size and link speed. It is either a schedule
from all_reduce_algorithms.py or a direct exchange between all ranks. Every rank gets a bit-identical result, but
different algorithms sum in different orders and may round differently.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from weft.comm.all_reduce_algorithms import ALIGN, NO_RANK, SCHEDULES, ScheduleStep, Span, broadcast_tree, bytes_sent
from weft.comm.call_site import call_site
from weft.comm.endpoint import Endpoint, Place, Receiving, Sending
from weft.comm.framing import Head, Meta, decode_meta
from weft.comm.link import DEADLINE_S, FinishExchange, Op, RoutingLink, Traffic, check_op, piece_slices
from weft.cost import AUTO, COLLECTIVES, LinkSpeed, choose, choose_broadcast
from weft.errors import CommError, Mismatch
from weft.utils.arithmetic import ceil_div

if TYPE_CHECKING:
    import torch
    from torch import Tensor

MIXED_BYTES = 1 << 20  # bytes per frame in ``mix``
BLOCK_BYTES = 512 << 10  # data is received and summed in blocks of this size, which stay in the cache


class Segment(NamedTuple):
    """A contiguous section of a byte buffer whose elements share one dtype. It begins at byte offset ``start``."""

    start: int
    tensor: Tensor  # flat

    @property
    def end(self) -> int:
        return self.start + self.tensor.nbytes


class RingLink(RoutingLink):
    """A link that implements collectives with point-to-point messages on ``endpoint``.

    GPU tensors are staged through the CPU. Each frame carries the sequence number, operation, shapes, dtypes and call
    site of its call. An error closes the link and is sent to the other ranks, which raise it too. Every later call
    raises it again.

    Args:
        collective: All-reduce algorithm, or "auto" to choose by ``speed``. It must be the same on all ranks.
        speed: Measured link speed, if any. It must be the same on all ranks.
        members: Process IDs in rank order. Defaults to 0 to world-1.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        rank: int,
        world: int,
        transport: str = "tcp",
        deadline_s: float = DEADLINE_S,
        *,
        collective: str = AUTO,
        speed: LinkSpeed | None = None,
        members: Sequence[int] = (),
    ) -> None:
        ids = tuple(members) or tuple(range(world))
        others = tuple(k for k in ids if k != ids[rank])
        if endpoint.member != ids[rank] or not set(others) <= set(endpoint.peers):
            raise ValueError(
                f"Rank {rank} of {world} was given the wrong endpoint. Expected the endpoint of process {ids[rank]} "
                f"with peers {others}. The given one belongs to process {endpoint.member} and has peers "
                f"{endpoint.peers}."
            )
        if collective not in (AUTO, *COLLECTIVES):
            raise ValueError(f"Unknown collective {collective!r}. Use one of: {AUTO}, {', '.join(COLLECTIVES)}.")
        self.rank = rank
        self.world = world
        self.transport = transport
        self.deadline_s = deadline_s
        self.traffic = Traffic()
        self._endpoint = endpoint
        self._ids = ids
        self._peer_ids = others  # process IDs
        self._peer_ranks = [k for k in range(world) if k != rank]  # their ranks
        self._collective = collective
        self._speed = speed
        self._seq = 0
        self._current: _CollectiveCall | None = None
        self._error: CommError | None = None
        self._staging = _ReusableBuffer()
        self._scratch = _ReusableBuffer()
        endpoint.on_unclaimed = self._on_unclaimed

    # Collectives

    def all_reduce(self, buffers: Sequence[Tensor], op: Op = "sum") -> None:
        check_op(op)
        if self.world == 1:
            return
        with self._call(f"all_reduce {op}", buffers) as call, self._staging.staged(buffers) as (stream, segments):
            algorithm = self.algorithm_for(len(stream))
            if algorithm == "direct":
                self._all_reduce_direct(call, stream, segments, op)
            else:
                steps = SCHEDULES[algorithm](self.rank, self.world, len(stream))
                self._run_schedule(call, steps, stream, segments, op)

    def algorithm_for(self, nbytes: int) -> str:
        """Return the name of the algorithm used to all-reduce ``nbytes``."""
        return choose(nbytes, self.world, self._speed).algorithm if self._collective == AUTO else self._collective

    def _run_schedule(
        self,
        call: _CollectiveCall,
        steps: Iterable[ScheduleStep],
        stream: memoryview,
        segments: Sequence[Segment],
        op: Op,
    ) -> None:
        for step in steps:
            sends = {} if step.to == NO_RANK else {step.to: [stream[slice(*step.gives)]]}
            if step.source == NO_RANK:
                self._step(call, sends, {})
                continue
            lo, hi = step.takes
            if not step.adds:
                self._step(call, sends, {step.source: call.expect([stream[lo:hi]])})
                continue
            size = max(1, hi - lo) if step.overlaps else BLOCK_BYTES
            scratch, block = self._scratch.bytes(size)
            parts = [(start, min(size, hi - start)) for start in range(lo, hi, size)]
            theirs_first = step.source < self.rank  # so that two partners add in the same order

            def add(
                index: int, parts: list[Span] = parts, scratch: Tensor = scratch, first: bool = theirs_first
            ) -> None:
                start, length = parts[index]
                _combine_bytes(op, segments, start, scratch[:length], first)

            receives = {step.source: call.expect([block[:length] for _, length in parts])}
            self._step(call, sends, receives, None if step.overlaps else add)
            if step.overlaps and parts:  # data in flight must not change, so add only after it is sent
                add(0)

    def _all_reduce_direct(
        self, call: _CollectiveCall, stream: memoryview, segments: Sequence[Segment], op: Op
    ) -> None:
        stride = math.ceil(len(stream) / ALIGN) * ALIGN
        scratch, view = self._scratch.bytes(self.world * stride)
        rows = {k: slice(k * stride, k * stride + len(stream)) for k in range(self.world)}
        view[rows[self.rank]] = stream
        self._step(
            call, {k: [stream] for k in self._peer_ranks}, {k: call.expect([view[rows[k]]]) for k in self._peer_ranks}
        )
        first = scratch[rows[0]]
        total = [
            Segment(segment.start, first[segment.start : segment.end].view(segment.tensor.dtype))
            for segment in segments
        ]
        for k in range(1, self.world):
            _combine_bytes(op, total, 0, scratch[rows[k]])
        stream[:] = view[rows[0]]

    def mix(self, buffers: Sequence[Tensor], takes: Mapping[int, float], gives: Collection[int]) -> None:
        """Replace each buffer with a weighted sum of the neighbors' buffers. See ``Link.mix``.

        The buffers are exchanged with the neighbors only, instead of being all-gathered.
        """
        import torch

        if self.world == 1:
            super().mix(buffers, takes, gives)
            return
        staged = [b if b.is_cpu and b.is_contiguous() else b.detach().cpu().contiguous() for b in buffers]
        with self._call("mix", buffers) as call:
            for pieces in _frames(staged):
                received = {k: [torch.empty_like(piece) for piece in pieces] for k in takes if k != self.rank}
                receives = {k: call.expect([as_bytes(piece) for piece in theirs]) for k, theirs in received.items()}
                self._step(call, {k: [as_bytes(piece) for piece in pieces] for k in gives}, receives)
                for n, piece in enumerate(pieces):
                    _weighted_sum(piece, {k: theirs[n] for k, theirs in received.items()} | {self.rank: piece}, takes)
        for buffer, mixed in zip(buffers, staged, strict=True):
            if mixed is not buffer:
                buffer.detach().copy_(mixed)

    def collect(self, tensor: Tensor, takes: Collection[int], gives: Collection[int]) -> dict[int, Tensor]:
        """Return the tensors of the ranks in ``takes``. They are exchanged with the neighbors only."""
        import torch

        if self.world == 1:
            return super().collect(tensor, takes, gives)
        mine = tensor.detach().cpu().contiguous()
        received = {k: mine.clone() if k == self.rank else torch.empty_like(mine) for k in sorted(takes)}
        with self._call("collect", [mine]) as call:
            receives = {k: call.expect([as_bytes(t)]) for k, t in received.items() if k != self.rank}
            self._step(call, {k: [as_bytes(mine)] for k in gives}, receives)
        return {k: t.to(tensor.device) for k, t in received.items()}

    def all_gather(self, tensor: Tensor) -> list[Tensor]:
        """Gather every rank's tensor by sending this rank's tensor directly to all the others."""
        mine = tensor.detach().cpu().contiguous()
        gathered = {self._ids[self.rank]: tensor.detach().clone()}
        with self._call("all_gather", [tensor], ragged=True) as call:
            place = call.expect_any_length(tensor.dtype, gathered)
            self._step(call, {k: [as_bytes(mine)] for k in self._peer_ranks}, dict.fromkeys(self._peer_ranks, place))
        return [gathered[k].to(tensor.device) for k in self._ids]

    def send(self, tensor: Tensor) -> None:
        """Send ``tensor`` to the other rank without waiting for an acknowledgment.

        On a slow link, an acknowledgment would be delayed by the peer's own messages.
        """
        self._check_two()
        with self._call(f"message of rank {self.rank}", [tensor], ragged=True) as call:
            self._endpoint.poll(self._peer_ids, call)
            self._step(call, {1 - self.rank: [as_bytes(tensor)]}, {})

    def receive(self) -> Tensor:
        import torch

        self._check_two()
        received: dict[int, Tensor] = {}
        nothing = torch.empty(0, dtype=torch.uint8)
        with self._call(f"message of rank {1 - self.rank}", [nothing], ragged=True) as call:
            self._step(call, {}, {1 - self.rank: call.expect_any_length(torch.uint8, received)})
        (message,) = received.values()
        return message

    def all_gather_into(self, whole: Tensor, mine: Tensor) -> None:
        if mine.device.type != "cpu" or self.world == 1:
            super().all_gather_into(whole, mine)
            return
        with self._call("all_gather_into", [mine]) as call:
            whole[self.rank].copy_(mine)
            receives = {k: call.expect([as_bytes(whole[k])]) for k in self._peer_ranks}
            self._step(call, {k: [as_bytes(mine.detach())] for k in self._peer_ranks}, receives)

    def reduce_scatter(self, mine: Tensor, given: Tensor) -> None:
        """Reduce-scatter by sending each row of ``given`` directly to the rank that sums that row."""
        if mine.device.type != "cpu" or self.world == 1:
            super().reduce_scatter(mine, given)
            return
        with self._call("reduce_scatter", [given]) as call:
            for part in piece_slices(mine, self.world):
                total = mine.detach()[part]
                rows = given.detach()[:, part]
                stride = math.ceil(total.nbytes / ALIGN) * ALIGN
                scratch, view = self._scratch.bytes(self.world * stride)
                places = {k: slice(k * stride, k * stride + total.nbytes) for k in self._peer_ranks}
                sends = {k: [as_bytes(rows[k])] for k in self._peer_ranks}
                self._step(call, sends, {k: call.expect([view[places[k]]]) for k in self._peer_ranks})
                received = [
                    rows[k] if k == self.rank else scratch[places[k]].view(total.dtype) for k in range(self.world)
                ]
                sum_in_order(received, total)

    def start_exchange(self, name: str, rows: Sequence[Tensor]) -> FinishExchange:
        call = self._next_call(name, rows[:1])
        sending = self._send(call, {k: [as_bytes(rows[k])] for k in self._peer_ranks})

        def finish(received: Tensor | Sequence[Tensor]) -> None:
            with self._running(call):
                receiving = [self._receive(k, call.expect([as_bytes(received[k])])) for k in self._peer_ranks]
                self._wait(call, receiving, sending, time.monotonic())

        return finish

    def all_reduce_in_stages(self, flat: Tensor) -> Iterator[None]:
        """Let each rank sum one chunk in rank order, and send it to all others. This takes three stages."""
        # The last chunks overlap so that all have one length. Their common elements get identical sums.
        length = ceil_div(len(flat), self.world)
        chunks = [flat.narrow(0, min(k * length, len(flat) - length), length) for k in range(self.world)]
        mine = chunks[self.rank]
        receive = self.start_exchange("all_reduce", chunks)
        yield

        rows = [mine.clone() if k == self.rank else mine.new_empty(length) for k in range(self.world)]
        receive(rows)
        total = rows[0]
        sum_in_order(rows, total)
        receive = self.start_exchange("all_reduce", [total] * self.world)
        del rows
        yield

        receive(chunks)
        mine.copy_(total)

    def route(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], longest: Tensor) -> None:
        with self._call("all_to_all", [longest]) as call:
            places = {k: call.expect([as_bytes(tensor)]) for k, tensor in receives.items()}
            self._step(call, {k: [as_bytes(tensor)] for k, tensor in sends.items()}, places)

    def broadcast(self, buffers: Sequence[Tensor], root: int = 0) -> None:
        """Broadcast ``buffers`` from ``root``, either directly or along a binomial tree.

        Ranks that have no data for each other exchange empty frames, so that mismatched calls are detected.
        """
        self._check_root(root)
        with self._call(f"broadcast from {root}", buffers) as call, self._staging.staged(buffers) as (stream, _):
            parent = root
            children = self._peer_ranks if self.rank == root else []
            if self._broadcast_by(len(stream)) == "tree":
                parent, children = broadcast_tree(self.rank, self.world, root)
            begin = time.monotonic()
            receives = {k: self._receive(k, call.expect([stream] if k == parent else [])) for k in self._peer_ranks}
            sending = self._send(call, {k: [] for k in self._peer_ranks if k not in children})
            if self.rank != root:
                self._wait(call, [receives.pop(parent)], [], begin)
            for child in children:  # sequentially, starting with the largest subtree
                self._wait(call, [], self._send(call, {child: [stream]}), time.monotonic())
            self._wait(call, list(receives.values()), sending, time.monotonic())

    def _broadcast_by(self, nbytes: int) -> str:
        if self._collective in ("direct", "tree"):
            return self._collective
        return choose_broadcast(nbytes, self.world, self._speed)

    def all_reduce_bytes(self, nbytes: int) -> int:
        return bytes_sent(self.algorithm_for(nbytes), self.rank, self.world, nbytes) if self.world > 1 else 0

    def pace(self, bytes_per_s: float) -> None:
        self._endpoint.pace(bytes_per_s)

    def interrupt(self, error: CommError) -> None:
        self._endpoint.interrupt(error)

    @property
    def error(self) -> CommError | None:
        return self._error

    def fail(self, error: CommError) -> None:
        self._error = self._error or error
        self._endpoint.close(error)

    def close(self) -> None:
        self._endpoint.close(self._error)

    # Helpers

    def _call(
        self, op: str, tensors: Sequence[Tensor], ragged: bool = False
    ) -> AbstractContextManager[_CollectiveCall]:
        return self._running(self._next_call(op, tensors, ragged))

    def _next_call(self, op: str, tensors: Sequence[Tensor], ragged: bool = False) -> _CollectiveCall:
        if self._error is not None:
            raise self._error
        self._seq += 1
        shapes = tuple(tuple(t.shape) for t in tensors)
        dtypes = tuple(str(t.dtype)[6:] for t in tensors)
        meta = Meta(self.purpose or op, shapes, dtypes, tag=call_site())
        return _CollectiveCall(self._ids[self.rank], self._seq, meta, ragged)

    @contextmanager
    def _running(self, call: _CollectiveCall) -> Iterator[_CollectiveCall]:
        """Track one collective call. If the call fails, close the link and notify the other ranks."""
        begin = time.monotonic()
        waited = self.traffic.wait_s
        call.until = begin + self.deadline_s
        self._current = call
        self.traffic.call(call.seq, call.meta)
        try:
            yield call
            self.traffic.call(call.seq, None)
        except BaseException as error:
            # Any exception may leave frames half sent, so the link cannot be used again.
            self.fail(
                error if isinstance(error, CommError) else CommError(f"{call.meta.op} failed: {error!r}.", (call.rank,))
            )
            raise
        finally:
            self._current = None
            self.traffic.busy_s += time.monotonic() - begin - (self.traffic.wait_s - waited)

    def _step(
        self,
        call: _CollectiveCall,
        sends: dict[int, list[memoryview]],
        receives: dict[int, Place],
        filled: Callable[[int], None] | None = None,
    ) -> None:
        """Send one frame to each rank in ``sends`` and receive one from each in ``receives``, concurrently."""
        begin = time.monotonic()
        receiving = [self._receive(rank, place, filled) for rank, place in receives.items()]
        self._wait(call, receiving, self._send(call, sends), begin)

    def _receive(self, rank: int, place: Place, filled: Callable[[int], None] | None = None) -> Receiving:
        return self._endpoint.irecv(self._ids[rank], place, filled)

    def _send(self, call: _CollectiveCall, sends: dict[int, list[memoryview]]) -> list[Sending]:
        self.traffic.messages += len(sends)
        self.traffic.bytes_sent += sum(len(view) for views in sends.values() for view in views)
        return [self._endpoint.isend(self._ids[k], call.seq, call.encoded, views) for k, views in sends.items()]

    def _wait(self, call: _CollectiveCall, receiving: list[Receiving], sending: list[Sending], begin: float) -> None:
        """Wait for the transfers to finish. The time until the last frame begins to arrive is recorded as idle time."""
        self._endpoint.wait([*receiving, *sending], call.until, watch=self._peer_ids, doing=call)
        arrived_at = max((r.began for r in receiving), default=begin)
        self.traffic.waited(begin, max(begin, arrived_at))

    def _on_unclaimed(self, peer: int, head: Head) -> None:
        """Check a frame that arrived before a receive was posted, and raise Mismatch if it is from a different call.

        Without this check, mismatched calls could deadlock: the sender waits for this rank, which waits for a third.
        """
        if self._current is not None and head.seq == self._current.seq:
            self._current.check(head)


class _CollectiveCall:
    """One collective call on this rank, with its sequence number, metadata and expiry time."""

    def __init__(self, rank: int, seq: int, meta: Meta, ragged: bool) -> None:
        self.rank = rank
        self.seq = seq
        self.meta = meta
        self.until = 0.0  # set when the call begins to wait
        self.ragged = ragged
        self.encoded = meta.encode()

    def __str__(self) -> str:
        return f"{self.meta}, call {self.seq} of rank {self.rank}"

    def expect(self, views: Sequence[memoryview]) -> Place:
        """Return a callback that checks that a frame belongs to this call and receives it into ``views``."""

        def place(head: Head) -> Sequence[memoryview]:
            self.check(head)
            return views

        return place

    def expect_any_length(self, dtype: torch.dtype, into: dict[int, Tensor]) -> Place:
        """Return a callback that receives a tensor of any length and stores it in ``into``, keyed by sender."""
        import torch

        def place(head: Head) -> list[memoryview]:
            shape = self.check(head).shapes[0]
            if math.prod(shape) * dtype.itemsize != head.payload_bytes:
                raise CommError(
                    f"Rank {head.sender} sent {head.payload_bytes} bytes, which does not match the tensor shape "
                    f"{list(shape)} that it declared.",
                    (head.sender,),
                )
            try:
                into[head.sender] = torch.empty(shape, dtype=dtype)
            except RuntimeError as error:  # out of memory
                raise CommError(
                    f"Cannot allocate the tensor of shape {shape} that rank {head.sender} sent: {error}", (head.sender,)
                ) from error
            return [as_bytes(into[head.sender])]

        return place

    def check(self, head: Head) -> Meta:
        """Return the frame's metadata. Raise Mismatch if its sequence number, op, shapes or dtypes differ from ours."""
        if head.seq == self.seq and head.meta == self.encoded:
            return self.meta
        their = decode_meta(head.meta)
        if head.seq != self.seq or self._compared(their) != self._compared(self.meta):
            raise Mismatch(
                f"The ranks made different collective calls: {_describe(self.rank, self.meta, self.seq)}, but "
                f"{_describe(head.sender, their, head.seq)}. Each rank must make the same calls in the same order, "
                "with the same shapes and dtypes.",
                tuple(sorted((self.rank, head.sender))),
            )
        return their

    def _compared(self, meta: Meta) -> tuple[object, ...]:
        """Return the metadata that must match across ranks. Dim 0 is left out if the call allows it to differ."""
        shapes = tuple((len(s), s[1:]) for s in meta.shapes) if self.ragged else meta.shapes
        return meta.op, meta.dtypes, shapes


def _describe(rank: int, meta: Meta, seq: int) -> str:
    return f"rank {rank} called {meta} at {meta.tag} (call number {seq})"


def _frames(buffers: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Split ``buffers`` into lists of flat views that hold about MIXED_BYTES each."""
    frame: list[Tensor] = []
    room = MIXED_BYTES
    for buffer in buffers:
        flat = buffer.detach().view(-1)
        start = 0
        while start < len(flat):
            stop = min(len(flat), start + max(1, room // flat.element_size()))
            frame.append(flat[start:stop])
            room -= (stop - start) * flat.element_size()
            start = stop
            if room <= 0:
                yield frame
                frame = []
                room = MIXED_BYTES
    if frame:
        yield frame


def _weighted_sum(total: Tensor, values: Mapping[int, Tensor], weights: Mapping[int, float]) -> None:
    """Write the weighted sum of ``values`` to ``total``, adding in rank order. ``total`` may be one of the values."""
    import torch

    first, *rest = sorted(weights)
    result = torch.mul(values[first], weights[first])
    for rank in rest:
        result.add_(values[rank], alpha=weights[rank])
    total.copy_(result)


class _ReusableBuffer:
    """A reusable, uninitialized buffer that grows to the largest size requested."""

    def __init__(self) -> None:
        self._tensor: Tensor | None = None

    def bytes(self, num_bytes: int) -> tuple[Tensor, memoryview]:
        import torch

        if self._tensor is None or self._tensor.numel() < num_bytes:
            self._tensor = torch.empty(num_bytes, dtype=torch.uint8)
        part = self._tensor[:num_bytes]
        return part, as_bytes(part)

    @contextmanager
    def staged(self, buffers: Sequence[Tensor]) -> Iterator[tuple[memoryview, list[Segment]]]:
        """Pack ``buffers`` into one byte buffer for the duration of the block, and copy the data back on exit.

        Yields a view of the bytes, and one ``Segment`` for each dtype. A single contiguous CPU tensor is used without
        copying.
        """
        tensors = [b.detach() for b in buffers if b.numel()]
        if len(tensors) == 1 and tensors[0].is_contiguous() and tensors[0].device.type == "cpu":
            flat = tensors[0].view(-1)
            yield as_bytes(flat), [Segment(0, flat)]
            return
        tensors.sort(key=lambda t: (-t.element_size(), str(t.dtype)))  # widest dtype first, to keep all aligned
        staging, view = self.bytes(sum(t.nbytes for t in tensors))
        segments: list[Segment] = []
        parts: list[Tensor] = []
        start = 0
        for dtype, group in groupby(tensors, key=lambda t: t.dtype):
            segment_start = start
            for tensor in group:
                part = staging[start : start + tensor.nbytes].view(dtype).view(tensor.shape)
                parts.append(part.copy_(tensor))
                start += tensor.nbytes
            segments.append(Segment(segment_start, staging[segment_start:start].view(dtype)))
        yield view, segments
        for tensor, part in zip(tensors, parts, strict=True):
            tensor.copy_(part)


def as_bytes(tensor: Tensor) -> memoryview:
    """Return a byte view of a contiguous CPU tensor of any dtype."""
    return byte_view(tensor).numpy().data


def byte_view(tensor: Tensor) -> Tensor:
    """Return the memory of a contiguous tensor as a flat uint8 tensor."""
    import torch

    flat = tensor.view(-1)
    if flat.numel() <= 1:  # counts as contiguous with any stride, but view(dtype) requires a stride of 1
        flat = flat.as_strided(flat.shape, (1,))
    return flat.view(torch.uint8)


def reduce_into(op: Op, first: Tensor, second: Tensor, out: Tensor) -> None:
    import torch

    reduce = torch.add if op == "sum" else torch.maximum
    reduce(first, second, out=out)


def sum_in_order(rows: Sequence[Tensor], out: Tensor) -> None:
    """Add two or more ``rows`` one after the other."""
    reduce_into("sum", rows[0], rows[1], out)
    for row in rows[2:]:
        reduce_into("sum", out, row, out)


def _combine_bytes(op: Op, segments: Sequence[Segment], start: int, block: Tensor, theirs_first: bool = False) -> None:
    """Reduce the received bytes ``block`` into the local tensors ``segments``, in place.

    ``start`` is the byte offset in the packed buffer to which ``block`` corresponds.
    """
    for segment in segments:
        lo = max(start, segment.start)
        hi = min(start + block.numel(), segment.end)
        if lo < hi:
            size = segment.tensor.element_size()
            mine = segment.tensor[(lo - segment.start) // size : (hi - segment.start) // size]
            theirs = block[lo - start : hi - start].view(mine.dtype)
            operands = (theirs, mine) if theirs_first else (mine, theirs)
            reduce_into(op, *operands, out=mine)
