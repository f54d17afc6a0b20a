"""Resumable distributed sampler for ``Shards`` that yields every record exactly once per epoch.

Each rank owns entire shards and reads their parts in random order, shuffling the records of ``GROUP`` parts at a time.
As with ``Sampler``, the saved state is a few integers and the ranks do not communicate. Record indices are held in
memory only for the parts that are currently being shuffled.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np

from weft.data.partition import Indices
from weft.data.sampler import Draw, ResumableSampler, opposite
from weft.data.seeding import keyed
from weft.data.shards import GROUP, Index
from weft.data.unpacked import windows
from weft.errors import ConfigError, DataError
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted


class ShuffleGroup(NamedTuple):
    """A set of file parts whose records are shuffled together. ``drawn`` counts the records already consumed."""

    parts: tuple[int, ...]
    drawn: int


class ShardSampler(ResumableSampler):
    """A distributed sampler that returns this rank's record indices for each global batch of a ``Shards`` dataset.

    All ranks must use the same arguments, except for ``rank``, and call ``next`` once per step. Each global batch is
    split in proportion to the number of records that each rank owns. All ranks therefore finish together, but a local
    batch may be empty.

    A rank owns the same shards in every epoch. If the world size changes, the unread records of the current epoch are
    redistributed among the new ranks.

    Raises DataError if there are more ranks than shards.
    """

    _resume_with = "the same files, seed, split and buffer_mb"

    def __init__(self, index: Index, batch: int, rank: int, world: int, seed: int) -> None:
        # The hash of the index detects a resume with different files.
        super().__init__(index.num_records, batch, rank, world, seed, f"shards {index.digest()}")
        self._shards = index.shards()
        self._sizes = index.part_sizes()
        check_enough_shards(index, world)
        self._first = np.cumsum([0, *self._sizes])  # index of each part's first record
        self._file_of = [number for number, file in enumerate(index.files) for _ in file.counts]  # by part
        self._unpacked_sizes = index.unpacked_sizes()
        self._unpack_limit = index.unpack_limit
        self._own_drawn = 0  # records that this rank has consumed in the current segment
        self._begin(0, [])

    def next(self) -> Draw:
        if self._groups is None:
            self._arrange()
        drawn = min(self._drawn + self.batch, self._left)
        count = share_of(self._owned, drawn, self.rank)
        indices = self._take(count - self._own_drawn)
        total = drawn - self._drawn
        last = drawn == self._left
        epoch = self.epoch
        self._drawn = drawn
        self._own_drawn = count
        if last:
            self._begin(epoch + 1, [])
        return Draw(indices, total, epoch, last)

    def companion(self, index: int) -> int:
        """Return the index of a second record, which is used to pad a batch that contains only record ``index``.

        The second record comes from the same part of the file, unless that part has no other record.
        """
        part = int(np.searchsorted(self._first, index, side="right")) - 1
        if self._sizes[part] < 2:
            return opposite(index, 0, self.num_examples)
        return opposite(index, int(self._first[part]), self._sizes[part])

    def cut(self, shares: Sequence[int]) -> None:
        raise ConfigError(
            "Local batch sizes cannot be set for a sharded dataset, because each rank's batch size is determined by "
            "the number of records in its shards."
        )

    def owned(self) -> list[int]:
        """Return the number of records that each rank reads in a full epoch."""
        return [
            sum(size for size, _ in assigned)
            for assigned in assign_to_ranks(self._pieces([], self._shards), self.world)
        ]

    def _begin(self, epoch: int, segments: list[tuple[int, int]]) -> None:
        super()._begin(epoch, segments)
        self._groups: list[ShuffleGroup] | None = None  # this rank's groups in the current segment, computed lazily

    def _arrange(self) -> None:
        """Work out which records this rank has left to read, by replaying the epoch at each earlier world size."""
        self._place = keyed(self.seed, "parts", self.epoch).permutation(len(self._sizes))  # position of each part
        self._file_place = keyed(self.seed, "files", self.epoch).permutation(len(self._unpacked_sizes))
        begun: list[ShuffleGroup] = []
        fresh: Sequence[Sequence[int]] = self._shards
        for world, drawn in self._past:
            begun, fresh = self._rest(self._groups_by_rank(begun, fresh, world), drawn)
        assignments = self._groups_by_rank(begun, fresh, self.world)
        self._owned = np.array([sum(map(self._remaining, groups)) for groups in assignments])
        self._left = int(self._owned.sum())
        self._groups = assignments[self.rank]
        self._next_group = 0
        self._order = np.empty(0, np.int64)
        self._at = 0
        self._own_drawn = share_of(self._owned, self._drawn, self.rank)
        self._skip(self._own_drawn)

    def _pieces(self, begun: Sequence[ShuffleGroup], fresh: Sequence[Sequence[int]]) -> list[tuple[int, ShuffleGroup]]:
        """Return the remaining work as (number of records, group) pairs that can each be assigned to one rank.

        Args:
            begun: Groups that have been partly consumed.
            fresh: The unread parts of each shard.
        """
        pieces = [*begun, *(ShuffleGroup(tuple(parts), 0) for parts in fresh)]
        return [(self._remaining(piece), piece) for piece in pieces]

    def _groups_by_rank(
        self, begun: Sequence[ShuffleGroup], fresh: Sequence[Sequence[int]], world: int
    ) -> list[list[ShuffleGroup]]:
        """Assign the remaining work to ranks, and return each rank's groups in reading order.

        A rank first finishes its partly consumed groups, and then reads its other parts in random order.
        """
        assignments: list[list[ShuffleGroup]] = []
        for assigned in assign_to_ranks(self._pieces(begun, fresh), world):
            parts = sorted(
                (p for _, piece in assigned if not piece.drawn for p in piece.parts), key=self._place.__getitem__
            )
            groups = [piece for _, piece in assigned if piece.drawn]
            for window in self._windows(parts):
                groups += [ShuffleGroup(tuple(window[k : k + GROUP]), 0) for k in range(0, len(window), GROUP)]
            assignments.append(groups)
        return assignments

    def _windows(self, parts: list[int]) -> list[list[int]]:
        """Divide a rank's parts by file, so that the reader can keep the files of each list unpacked."""
        files = sorted({self._file_of[part] for part in parts}, key=self._file_place.__getitem__)
        if sum(self._unpacked_sizes[file] for file in files) <= self._unpack_limit:
            return [parts]
        by_file = windows(files, self._unpacked_sizes, self._unpack_limit)

        def window_of(part: int) -> int:
            return by_file[self._file_of[part]]

        return [list(window) for _, window in groupby(sorted(parts, key=window_of), window_of)]

    def _rest(
        self, assignments: Sequence[Sequence[ShuffleGroup]], drawn: int
    ) -> tuple[list[ShuffleGroup], list[list[int]]]:
        """Compute which records are still unread after all ranks together have consumed ``drawn`` records.

        Args:
            hands: The groups of each rank, in reading order.
            drawn: Total number of records consumed.

        Returns:
            The groups that are partly consumed, and the unread parts of each shard that has any.
        """
        begun: list[ShuffleGroup] = []
        untouched: set[int] = set()
        counts = apportion([sum(map(self._remaining, groups)) for groups in assignments], drawn)
        for groups, count in zip(assignments, counts, strict=True):
            for group in groups:
                here = min(count, self._remaining(group))
                count -= here
                if group.drawn + here == 0:
                    untouched.update(group.parts)
                elif here < self._remaining(group):
                    begun.append(ShuffleGroup(group.parts, group.drawn + here))
        fresh = [[part for part in parts if part in untouched] for parts in self._shards]
        return begun, [parts for parts in fresh if parts]

    def _remaining(self, group: ShuffleGroup) -> int:
        return sum(self._sizes[part] for part in group.parts) - group.drawn

    def _take(self, count: int) -> Indices:
        """Return the indices of this rank's next ``count`` records."""
        taken = [self._order[self._at : self._at + count]]
        self._at += len(taken[0])
        while (missing := count - sum(map(len, taken))) > 0:
            self._open_group()
            taken.append(self._order[:missing])
            self._at = len(taken[-1])
        return taken[0] if len(taken) == 1 else np.concatenate(taken)

    def _skip(self, count: int) -> None:
        assert self._groups is not None
        while count and count >= (here := self._remaining(self._groups[self._next_group])):
            self._next_group += 1
            count -= here
        if count:
            self._open_group()
            self._at = count

    def _open_group(self) -> None:
        assert self._groups is not None
        group = self._groups[self._next_group]
        numbers = np.concatenate([np.arange(self._first[p], self._first[p + 1]) for p in group.parts])
        rng = keyed(self.seed, "shuffle", self.epoch, group.parts[0])
        self._order = rng.permutation(numbers)[group.drawn :]
        self._at = 0
        self._next_group += 1


def check_enough_shards(index: Index, world: int) -> None:
    """Raise DataError if there are fewer shards than ranks."""
    shards = len(index.shards())
    if shards >= world:
        return
    files = sum(bool(file.counts) for file in index.files)
    raise DataError(
        f"{world} workers cannot share {counted(shards, 'shard')}, because each worker needs a shard of its "
        f"own. The data is in {counted(files, 'non-empty file')}, with split={index.split}. Use at most "
        f"{counted(shards, 'worker')}, or create more shards with Shards(..., split={ceil_div(world, files)}) or "
        "higher. Parquet files may also need smaller row groups."
    )


def assign_to_ranks(pieces: Sequence[tuple[int, ShuffleGroup]], world: int) -> list[list[tuple[int, ShuffleGroup]]]:
    """Balance (size, group) pairs across ranks, by giving the largest remaining one to the least loaded rank.

    The maximum load is at most 4/3 of the optimum (Graham 1969).
    """
    assignments: list[list[tuple[int, ShuffleGroup]]] = [[] for _ in range(world)]
    loads = [(0, rank) for rank in range(world)]  # a heap
    for piece in sorted(pieces, key=lambda piece: -piece[0]):
        load, rank = loads[0]
        assignments[rank].append(piece)
        heapq.heapreplace(loads, (load + piece[0], rank))
    return assignments


def apportion(sizes: Sequence[int], drawn: int) -> list[int]:
    """Divide ``drawn`` records among the ranks in proportion to ``sizes``, and return each rank's count.

    This uses Webster's (Sainte-Lague) method, so a rank's count never decreases as ``drawn`` grows. Ties go to the
    lower rank.
    """
    array = np.array(sizes)
    return [share_of(array, drawn, rank) for rank in range(len(sizes))]


def share_of(sizes: Indices, drawn: int, rank: int) -> int:
    """Return one rank's count in ``apportion``, with a few array operations at any world size."""
    size = int(sizes[rank])
    total = int(sizes.sum())
    if not size:
        return 0
    if size * int(sizes.max()) >= 1 << 61:  # the products below could overflow
        sizes = sizes.astype(object)

    def position(record: int) -> int:
        """Count the records before one of this rank, if record j of m is sorted by (j + 1/2) / m."""
        scaled = (2 * record + 1) * sizes + size
        scaled[rank:] -= 1  # these ranks lose a tie
        return int((scaled // (2 * size)).sum())

    # Rounding moves a record by at most half a position per rank.
    fewest = ((2 * drawn - len(sizes)) * size + total) // (2 * total)
    most = ((2 * drawn + len(sizes)) * size + total) // (2 * total)
    return bisect_left(range(size), drawn, max(0, fewest), min(size, most), key=position)
