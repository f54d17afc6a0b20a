"""Precomputed plans that list the copies and reductions of a collective as views of shared memory.

Creating the views takes longer than a small call, so each kind of call is planned once and cached.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from weft.comm.shm.arrays import BLOCK, Array, Combine, arrays_of
from weft.comm.shm.region import ARRIVED, HOME_SLOT, LINE, SCRATCH, SIGNATURE, SLOT, Region, align
from weft.utils.arithmetic import ceil_div
from weft.utils.dtype_names import dtype_name

if TYPE_CHECKING:
    import torch

Area = Callable[[int], int]  # maps a rank to the byte offset of its slot, scratch area or heap
Place = tuple[int, "torch.Size", "torch.dtype"]  # a buffer's (heap offset, shape, dtype)
OUTSIDE = -1  # the offset of a buffer that is outside the heap
SCATTERED = -2  # the offset of a non-contiguous buffer


class StagedCopy(NamedTuple):
    """A planned copy between a slice of one of the caller's buffers and a staging array.

    Attributes:
        copy: Function that performs the copy.
        buffer: Index of the buffer among those passed to the collective.
        part: Slice of that buffer.
        stage: Staging array, which is the source or the destination of the copy.
    """

    copy: Callable[[Array, Array], Any]
    buffer: int
    part: slice
    stage: Array


class BlockReduction(NamedTuple):
    """A planned reduction of one cache-sized block.

    The inputs ``parts`` are reduced into the array ``mine``. The result is then copied to the other ranks' arrays,
    ``theirs``.
    """

    combine: Combine
    parts: Sequence[Array]  # in rank order
    mine: Array
    copy: Callable[[Array, Array], Any]
    theirs: Sequence[Array]


@dataclass
class TransferRound:
    """The copies and reductions that move one portion of a collective's data.

    The fields are listed in order of execution. All ranks synchronize after the copies in ``fill``.
    """

    fill: list[StagedCopy] = field(default_factory=list)  # copies into our staging area
    blocks: list[BlockReduction] = field(default_factory=list)
    take: list[StagedCopy] = field(default_factory=list)  # copies out of another rank's memory
    second_sync: bool = True
    drain: list[StagedCopy] = field(default_factory=list)  # copies out of our own staging area


@dataclass
class CallPlan:
    """The precomputed steps of one collective call. Its description, ``text``, must be the same on all ranks."""

    text: str
    rounds: list[TransferRound] = field(default_factory=list)
    homes: list[Array | None] = field(default_factory=list)  # each buffer's view in the heap, or None
    scattered: list[int] = field(default_factory=list)  # indices of non-contiguous buffers, to be copied back
    nbytes: int = 0
    signature: int = field(init=False)

    def __post_init__(self) -> None:
        digest = hashlib.blake2b(self.text.encode(), digest_size=8).digest()
        self.signature = int.from_bytes(digest, "little", signed=True)


def make_plan(
    region: Region, rank: int, name: str, argument: str | int, places: list[Place], parity: int, purpose: str = ""
) -> CallPlan:
    """Plan an all_reduce (``argument`` is the op) or a broadcast (``argument`` is the root).

    Args:
        name: The name of the collective.
        parity: The link's call count modulo 2, which selects one of each rank's two slots.
        purpose: If given, replaces ``name`` and ``argument`` in the description of the call.
    """
    layout = _lay_out(region, places, parity)
    if isinstance(argument, int):
        rounds = _broadcast_rounds(region, rank, layout, root=argument)
    else:
        rounds = _reduce_rounds(region, rank, layout, op=argument)
    home = region.heap(rank)
    buffers = []
    for offset, shape, dtype in places:
        at = f" at heap byte {offset}" if offset >= 0 and not layout.small else ""
        buffers.append(f"{dtype_name(dtype)}{list(shape)}{at}")
    return CallPlan(
        (purpose or f"{name}({argument})") + (f" of {' + '.join(buffers)}" if buffers else ""),
        rounds,
        homes=[arrays_of(d).view(region.memory, home + at, s.numel()) if at >= 0 else None for at, s, d in places],
        scattered=[i for i, (offset, _, _) in enumerate(places) if offset == SCATTERED],
        nbytes=sum(shape.numel() * dtype.itemsize for _, shape, dtype in places),
    )


class CachedCall(NamedTuple):
    """Precomputed views and operations that let a repeated all-reduce run with little Python overhead.

    Attributes:
        stage: Shared slot into which a small buffer is copied before the ranks synchronize. Empty for a large buffer.
        home: The buffer's own memory, which is the source of that copy.
        work: Reductions and copies to run once all ranks have arrived.
        second_sync: Whether the ranks must synchronize again after that work.
    """

    plan: CallPlan
    signature: int
    my_signature: int  # index of the word that holds our signature
    stage: memoryview
    home: memoryview
    others: Sequence[tuple[int, int]]  # each other rank's counter and signature word indices
    work: Sequence[Callable[[], object]]
    second_sync: bool


CachedCalls = tuple[CachedCall, CachedCall]  # for even and for odd calls


class CachedAllReduce(NamedTuple):
    """The cache entry for repeated all-reduces of one buffer in the shared heap.

    ``twin`` is a second tensor on the buffer's original storage. Comparing the two shows whether the buffer has been
    given new storage since the entry was created.
    """

    buffer: torch.Tensor  # held so that its ID cannot be reused
    twin: torch.Tensor
    op: str
    bytes_sent: int
    calls: CachedCalls


def make_cached_calls(region: Region, rank: int, op: str, place: Place) -> CachedCalls:
    """Precompute the all-reduce of one buffer in the shared heap, for even and for odd calls."""
    offset, shape, dtype = place
    arrays = arrays_of(dtype)
    heap = region.heap(rank) + offset
    nbytes = shape.numel() * dtype.itemsize
    memory = memoryview(region.memory)
    controls = [region.control(r) // 8 for r in range(region.world)]

    def combining(block: BlockReduction) -> Callable[[], object]:
        if len(block.parts) == 2 and (add := arrays.add_two(op)) is not None:
            first, second = block.parts
            return functools.partial(add, first, second, block.mine)
        return functools.partial(block.combine, block.parts, block.mine)

    def call(parity: int) -> CachedCall:
        plan = make_plan(region, rank, "all_reduce", op, [place], parity)
        (only,) = plan.rounds
        others = [(control + ARRIVED, control + SIGNATURE + parity) for control in controls]
        _, my_signature = others.pop(rank)
        if not only.second_sync:
            slot = region.slot(rank, parity)
            into = arrays.view(region.memory, heap, shape.numel())
            stage = memory[slot : slot + nbytes]
            home = memory[heap : heap + nbytes]
            work = [combining(block._replace(mine=into)) for block in only.blocks]  # the slots hold the inputs
            return CachedCall(plan, plan.signature, my_signature, stage, home, others, work, False)
        work = []
        for block in only.blocks:
            work.append(combining(block))
            work += [functools.partial(block.copy, other, block.mine) for other in block.theirs]
        return CachedCall(plan, plan.signature, my_signature, memory[:0], memory[:0], others, work, True)

    return call(0), call(1)


class _Piece(NamedTuple):
    buffer: int
    part: slice  # in the buffer's elements
    at: slice  # in the stream's elements


@dataclass
class _Stream:
    """A sequence of buffer slices with the same dtype, stored contiguously in shared memory.

    The sequence starts at the same byte ``offset`` in every rank's area.
    """

    dtype: torch.dtype
    offset: int
    numel: int = 0
    pieces: list[_Piece] = field(default_factory=list)

    def add(self, buffer: int, part: slice) -> None:
        end = self.numel + part.stop - part.start
        self.pieces.append(_Piece(buffer, part, slice(self.numel, end)))
        self.numel = end

    def views(self, region: Region, area: Area) -> list[Array]:
        """Return a view of the stream in each rank's area."""
        view = arrays_of(self.dtype).view
        return [view(region.memory, area(rank) + self.offset, self.numel) for rank in range(region.world)]


class _Layout(NamedTuple):
    small: bool  # whether everything fits in the slots
    area: Area  # where the rounds are staged
    rounds: list[list[_Stream]]  # at least one
    at_home: list[_Stream]  # heap buffers that are used in place, one per stream


def _lay_out(region: Region, places: Sequence[Place], parity: int) -> _Layout:
    at_home = not region.crowded and all(offset >= 0 for offset, _, _ in places)
    rounds = _pack(dict(enumerate(places)), HOME_SLOT if at_home else SLOT)
    if len(rounds) <= 1:
        return _Layout(True, functools.partial(region.slot, parity=parity), rounds or [[]], [])
    streams = []
    for buffer, (offset, shape, dtype) in enumerate(places):
        if offset >= 0:
            streams.append(_Stream(dtype, offset))
            streams[-1].add(buffer, slice(0, shape.numel()))
    rounds = _pack({i: place for i, place in enumerate(places) if place[0] < 0}, SCRATCH)
    return _Layout(False, region.scratch, rounds or [[]], streams)


def _pack(places: dict[int, Place], room: int) -> list[list[_Stream]]:
    """Pack buffers by dtype into rounds of at most ``room`` bytes. A buffer may be split across rounds."""
    rounds: list[list[_Stream]] = []
    used = room
    for dtype in dict.fromkeys(dtype for _, _, dtype in places.values()):
        stream = None
        for buffer, (_, shape, _) in ((i, place) for i, place in places.items() if place[2] == dtype):
            start = 0
            while start < shape.numel():
                begin = used if stream else align(used, LINE)
                fit = (room - begin) // dtype.itemsize
                if fit <= 0:
                    rounds.append([])
                    stream = None
                    used = 0
                    continue
                if stream is None:
                    stream = _Stream(dtype, begin)
                    rounds[-1].append(stream)
                stop = min(start + fit, shape.numel())
                stream.add(buffer, slice(start, stop))
                used = begin + (stop - start) * dtype.itemsize
                start = stop
    return rounds


def _reduce_rounds(region: Region, rank: int, layout: _Layout, op: str) -> list[TransferRound]:
    rounds = []
    for streams in layout.rounds:
        now = TransferRound(second_sync=not layout.small)
        for stream in streams:
            arrays = arrays_of(stream.dtype)
            staged = stream.views(region, layout.area)
            if layout.small:  # each rank reduces everything into private memory
                result = arrays.empty(stream.numel)
                now.blocks.append(BlockReduction(arrays.combine(op), staged, result, arrays.copy, ()))
            else:
                result = staged[rank]
                now.blocks += _chunk_blocks(staged, rank, stream.dtype, op)
            for buffer, part, at in stream.pieces:
                now.fill.append(StagedCopy(arrays.copy, buffer, part, staged[rank][at]))
                now.drain.append(StagedCopy(arrays.copy, buffer, part, result[at]))
        rounds.append(now)
    for stream in layout.at_home:
        rounds[0].blocks += _chunk_blocks(stream.views(region, region.heap), rank, stream.dtype, op)
    return rounds


def _chunk_blocks(views: list[Array], rank: int, dtype: torch.dtype, op: str) -> list[BlockReduction]:
    """Plan the reduction of this rank's chunk of the data, as a list of cache-sized blocks."""
    numel = len(views[0])
    world = len(views)
    per_line = LINE // dtype.itemsize
    lines = ceil_div(numel, per_line)
    step = BLOCK // dtype.itemsize
    first, last = (min(numel, lines * r // world * per_line) for r in (rank, rank + 1))
    arrays = arrays_of(dtype)
    blocks = []
    for start in range(first, last, step):
        parts = [view[start : min(start + step, last)] for view in views]
        theirs = [part for r, part in enumerate(parts) if r != rank]
        blocks.append(BlockReduction(arrays.combine(op), parts, parts[rank], arrays.copy, theirs))
    return blocks


def _broadcast_rounds(region: Region, rank: int, layout: _Layout, root: int) -> list[TransferRound]:
    rounds = []
    for streams in layout.rounds:
        now = TransferRound(second_sync=not layout.small)
        for stream in streams:
            copy = arrays_of(stream.dtype).copy
            staged = stream.views(region, layout.area)[root]
            copies = [StagedCopy(copy, buffer, part, staged[at]) for buffer, part, at in stream.pieces]
            (now.fill if rank == root else now.take).extend(copies)
        rounds.append(now)
    if rank != root:
        for stream in layout.at_home:
            copy = arrays_of(stream.dtype).copy
            source = stream.views(region, region.heap)[root]
            rounds[0].take += [StagedCopy(copy, buffer, part, source) for buffer, part, _ in stream.pieces]
    return rounds
