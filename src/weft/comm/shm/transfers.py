"""The copies and syncs that each shared-memory collective performs."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from weft.comm.shm.arrays import BLOCK, Array, arrays_of, flat_of
from weft.comm.shm.plan import CallPlan
from weft.comm.shm.region import BROKEN, LENGTH, SCRATCH, SLOT, Region
from weft.comm.shm.sync import RankSync

if TYPE_CHECKING:
    import torch


class Transfers:
    """One rank's implementation of the shared-memory collectives."""

    def __init__(self, region: Region, rank: int, ranks: RankSync) -> None:
        self._region = region
        self._rank = rank
        self._ranks = ranks
        self._words = region.words

    def reduce_or_broadcast(self, plan: CallPlan, arrays: list[Array]) -> None:
        words = self._words
        sync = self._ranks.begin_call
        for now in plan.rounds:
            for copy, buffer, part, stage in now.fill:
                copy(stage, arrays[buffer][part])
            sync()
            for combine, parts, mine, copy, theirs in now.blocks:
                if words[BROKEN]:
                    self._ranks.raise_peer_error()
                combine(parts, mine)
                for other in theirs:
                    copy(other, mine)
            for copy, buffer, part, stage in now.take:
                copy(arrays[buffer][part], stage)
            sync = self._ranks.sync
            if now.second_sync:
                sync()
            for copy, buffer, part, stage in now.drain:
                copy(arrays[buffer][part], stage)

    def gather(self, plan: CallPlan, data: Array, dtype: torch.dtype, length: int, row: int) -> list[tuple[int, Array]]:
        """All-gather the flat array ``data``, whose size may differ between ranks.

        Args:
            length: Size of dim 0 of this rank's original tensor.
            row: Number of elements in each row of that tensor.

        Returns:
            A ``(length, flat data)`` pair for each rank.
        """
        arrays = arrays_of(dtype)
        memory = self._region.memory
        parity = self._ranks.calls & 1
        slot = functools.partial(self._region.slot, parity=parity)
        scratch = self._region.scratch
        self._words[self._ranks.mine + LENGTH + parity] = length
        if 0 < len(data) * dtype.itemsize <= SLOT:
            arrays.copy(arrays.view(memory, slot(self._rank), len(data)), data)
        self._ranks.begin_call()
        lengths = [self._words[control + LENGTH + parity] for control in self._ranks.controls]
        gathered = [arrays.empty(n * row) for n in lengths]
        longest = max(lengths) * row
        if longest * dtype.itemsize <= SLOT:
            for rank, into in enumerate(gathered):
                if len(into):
                    arrays.copy(into, arrays.view(memory, slot(rank), len(into)))
            return list(zip(lengths, gathered, strict=True))
        step = SCRATCH // dtype.itemsize
        for start in range(0, longest, step):
            if len(mine := data[start : start + step]):
                arrays.copy(arrays.view(memory, scratch(self._rank), len(mine)), mine)
            self._ranks.sync()
            for rank, output in enumerate(gathered):
                if len(into := output[start : start + step]):
                    arrays.copy(into, arrays.view(memory, scratch(rank), len(into)))
            self._ranks.sync()
        return list(zip(lengths, gathered, strict=True))

    def gather_into(self, plan: CallPlan, whole: torch.Tensor, mine: torch.Tensor) -> None:
        arrays = arrays_of(mine.dtype)
        memory = self._region.memory
        nbytes = mine.nbytes
        rows = [flat_of(row) for row in whole]
        data = flat_of(mine)
        area, room, second_sync = self._area(nbytes)
        sync = self._ranks.begin_call
        step = room // mine.element_size()
        for start in range(0, max(1, len(data)), step):
            piece = data[start : start + step]
            if len(piece):
                arrays.copy(arrays.view(memory, area(self._rank), len(piece)), piece)
            sync()
            for rank, row in enumerate(rows):
                if len(into := row[start : start + step]):
                    arrays.copy(into, piece if rank == self._rank else arrays.view(memory, area(rank), len(into)))
            if second_sync:
                self._ranks.sync()
            sync = self._ranks.sync

    def reduce_scatter(self, plan: CallPlan, mine: torch.Tensor, given: torch.Tensor) -> None:
        """Reduce-scatter ``given`` into ``mine``. Summing in rank order gives the same result as an all-reduce."""
        arrays = arrays_of(mine.dtype)
        memory = self._region.memory
        size = mine.element_size()
        rows = [flat_of(row) for row in given]
        result = flat_of(mine)
        area, room, second_sync = self._area(given.nbytes)
        step = room // (self._region.world * size)
        block = BLOCK // size
        sync = self._ranks.begin_call
        combine = arrays.combine("sum")
        for start in range(0, max(1, len(result)), step):
            n = min(step, len(result) - start)
            for rank, row in enumerate(rows if n else ()):
                if rank != self._rank:
                    arrays.copy(arrays.view(memory, area(self._rank) + rank * step * size, n), row[start : start + n])
            sync()
            for first in range(0, n, block):
                last = min(first + block, n)
                parts = [
                    rows[rank][start + first : start + last]
                    if rank == self._rank
                    else arrays.view(memory, area(rank) + (self._rank * step + first) * size, last - first)
                    for rank in range(self._region.world)
                ]
                combine(parts, result[start + first : start + last])
            if second_sync:
                self._ranks.sync()
            sync = self._ranks.sync

    def route(
        self,
        plan: CallPlan,
        sends: Mapping[int, torch.Tensor],
        receives: Mapping[int, torch.Tensor],
        longest: torch.Tensor,
    ) -> None:
        """Pass each tensor through the section of its sender's area that belongs to its receiver.

        Args:
            sends: The tensors to send, by destination rank.
            receives: The tensors to fill, by source rank.
            longest: A tensor with the same shape on all ranks. It has the messages' dtype, and none is larger.
        """
        arrays = arrays_of(longest.dtype)
        area, room, second_sync = self._area(self._region.world * longest.nbytes)
        step = room // (self._region.world * longest.element_size())

        def section(sender: int, receiver: int, numel: int) -> Array:
            return arrays.view(self._region.memory, area(sender) + receiver * step * longest.element_size(), numel)

        sync = self._ranks.begin_call
        for start in range(0, max(1, longest.numel()), step):
            for rank, tensor in sends.items():
                piece = flat_of(tensor)[start : start + step]
                if len(piece):
                    arrays.copy(section(self._rank, rank, len(piece)), piece)
            sync()
            for rank, tensor in receives.items():
                piece = flat_of(tensor)[start : start + step]
                if len(piece):
                    arrays.copy(piece, section(rank, self._rank, len(piece)))
            if second_sync:
                self._ranks.sync()
            sync = self._ranks.sync

    def _area(self, nbytes: int) -> tuple[Callable[[int], int], int, bool]:
        """Choose the shared memory area through which to send ``nbytes`` bytes.

        Returns:
            A function that gives the area's offset for a rank, the area's size in bytes, and whether the ranks must
            synchronize again before they reuse it.
        """
        if nbytes <= SLOT:
            return functools.partial(self._region.slot, parity=self._ranks.calls & 1), SLOT, False
        return self._region.scratch, SCRATCH, True
