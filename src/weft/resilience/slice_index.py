"""Finds the stored slices that overlap a region of a tensor, and reads as few slice tables as possible to do so.

A file's entry in the manifest has only the range of its keys and the cuts that produced its slices. The cuts decide in
which order the tables are read, and the search ends once the region is covered. So they cannot cause a wrong result.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from weft.resilience.checkpoint_files import PartReader
from weft.resilience.checkpoint_folder import Cuts, Region

Box = tuple[Sequence[int], Sequence[int]]  # offsets and sizes


class StoredSlice(NamedTuple):
    """A rectangular part of a tensor, which is stored as ``name`` in the file of ``reader``."""

    reader: PartReader
    name: str
    offsets: Sequence[int]
    sizes: Sequence[int]


def apply_cuts(shape: Sequence[int], cuts: Cuts) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and the sizes of the part of a tensor that ``cuts`` select."""
    offsets = [0] * len(shape)
    sizes = list(shape)
    for dim, index, count in cuts:
        chunk = math.ceil(sizes[dim] / count)
        start = min(sizes[dim], chunk * index)
        offsets[dim] += start
        sizes[dim] = min(chunk, sizes[dim] - start)
    return tuple(offsets), tuple(sizes)


class SliceIndex:
    """The slices in the files of ``readers``."""

    def __init__(self, readers: Iterable[PartReader]) -> None:
        self._unread = {each.part.name: each for each in readers if each.part.has_slices}
        self._known: dict[str, dict[tuple[int, ...], StoredSlice]] = {}
        for name, reader in list(self._unread.items()):
            if reader.part.slices:  # format 2 has the tables in the manifest
                self._read_table(name)

    def find(self, shape: Sequence[int], wanted: Region) -> list[StoredSlice]:
        """Return slices that cover ``wanted`` if the checkpoint has them. ``shape`` is that of the whole tensor."""
        box = wanted.offsets, wanted.sizes
        known = self._known.setdefault(wanted.key, {})

        def covered_by(slices: Iterable[StoredSlice]) -> int:
            return sum(_overlap(box, (each.offsets, each.sizes)) for each in slices)

        missing = math.prod(wanted.sizes) - covered_by(known.values())
        if missing > 0:
            for name in self._candidates(shape, wanted.key, box):
                missing -= covered_by(each for each in self._read_table(name) if each.name == wanted.key)
                if missing <= 0:
                    break
        return list(known.values())

    def _candidates(self, shape: Sequence[int], key: str, box: Box) -> list[str]:
        """Return the unread files that may hold ``key``, with the best fit for ``box`` first."""
        scores = {}
        for name, reader in self._unread.items():
            part = reader.part
            if part.keys and part.keys[0] <= key <= part.keys[1]:
                fit = max((_fit(shape, cuts, box) for cuts in part.cuts), default=0.0)
                scores[name] = fit, reader.store.is_local(part.file)
        return sorted(scores, key=scores.__getitem__, reverse=True)

    def _read_table(self, name: str) -> list[StoredSlice]:
        """Add the slices of a file, and return those that are new."""
        if name not in self._unread:
            return []
        reader = self._unread[name]
        added = self._read_table(reader.part.patch)  # which takes precedence
        for stored_name, region in reader.slices.items():
            known = self._known.setdefault(region.key, {})
            if region.offsets not in known:
                known[region.offsets] = StoredSlice(reader, stored_name, region.offsets, region.sizes)
                added.append(known[region.offsets])
        del self._unread[name]
        return added


def _overlap(first: Box, second: Box) -> int:
    """Return the number of elements that two boxes share."""
    count = 1
    for start, size, other_start, other_size in zip(*first, *second, strict=True):
        count *= max(0, min(start + size, other_start + other_size) - max(start, other_start))
    return count


def _fit(shape: Sequence[int], cuts: Cuts, box: Box) -> float:
    """Return the intersection over union of ``box`` and the part that ``cuts`` select."""
    if any(dim >= len(shape) for dim, _, _ in cuts):  # they belong to another tensor of the file
        return 0.0
    stored = apply_cuts(shape, cuts)
    shared = _overlap(box, stored)
    return shared / (math.prod(box[1]) + math.prod(stored[1]) - shared)
