"""Saving and loading of a snapshot's tensors. ``resilience/snapshots.py`` describes the memory that holds them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import torch

from weft.errors import CheckpointError
from weft.resilience.checkpoint.parts import bytes_of, in_file_order
from weft.resilience.checkpoint.state import DTYPE_OF, State, decode, encode
from weft.resilience.checkpoint.store import Checkpoint
from weft.resilience.snapshots import Slot, SnapshotPart
from weft.storage.bounded_json import decode_json

LOCK_S = 60.0


class EncodedParts:
    """One process's parts of a snapshot. Their size is known before they are written, and nothing is copied twice."""

    def __init__(self, parts: Mapping[str, State]) -> None:
        self._parts = []
        for name, state in parts.items():
            tree, named = encode(name, state)
            header, tensors = in_file_order(named)
            self._parts.append((name, tree, header, list(tensors.values())))
        self.nbytes = sum(len(header) + sum(t.nbytes for t in tensors) for _, _, header, tensors in self._parts)

    def write(self, slot: Slot, offset: int) -> list[SnapshotPart]:
        written = []
        for name, tree, header, tensors in self._parts:
            slot.write(offset, [header])
            slot.write(offset + len(header), map(bytes_of, tensors))
            written.append(SnapshotPart(name, offset, len(header), len(header) + sum(t.nbytes for t in tensors), tree))
            offset += written[-1].bytes
        return written


def load_snapshot(
    path: str, only: Collection[str] | None = None, open_slot: Callable[[str], Slot] = Slot
) -> Checkpoint:
    """Load the snapshot in the slot at ``path``, or ``only`` the named parts."""
    with contextlib.closing(open_slot(path)) as slot:
        if not slot.lock(False, LOCK_S) or (snapshot := slot.record()) is None:
            raise CheckpointError("The snapshot to restart from is no longer available.")
        parts = {part.name: _read(slot, part) for part in snapshot.parts if only is None or part.name in only}
    return Checkpoint(Path(path), snapshot.step, snapshot.world, decode(snapshot.meta, {}), parts)


def _read(slot: Slot, part: SnapshotPart) -> State:
    tensors = {}
    for name, entry in decode_json(slot.read(part.header_bytes, part.offset)[8:]).items():
        if "data_offsets" in entry:
            tensors[name] = torch.empty(entry["shape"], dtype=DTYPE_OF[entry["dtype"]])
            slot.read_into(bytes_of(tensors[name]), part.offset + part.header_bytes + entry["data_offsets"][0])
    return decode(part.state, tensors)
