"""In-memory snapshots, which are checkpoints that outlive the workers but not the launcher.

The launcher owns two anonymous files in memory, called slots, which workers open through /proc. Nothing is left behind,
however the launcher ends. A slot holds the checkpoint's parts in the safetensors format, followed by a ``Snapshot``
record. A small header points to that record and is written last, so a snapshot counts only once it is complete. Workers
always overwrite the older slot. This module does not import torch.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from weft.machine.linux import descriptor_path, memory_file, read_into, unnamed_file

HEADER = struct.Struct("<QQQ")  # the sequence number (0 if the slot is empty), and the record's offset and length
DATA_OFFSET = 4096
LOCK_POLL_S = 0.01


class SnapshotPart(msgspec.Struct, frozen=True):
    name: str
    offset: int
    header_bytes: int
    bytes: int
    state: Any  # as in a checkpoint's manifest


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    step: int
    world: int
    meta: Any  # encoded, as in a checkpoint's manifest
    parts: list[SnapshotPart]
    spare: list[int]  # the steps of the checkpoints that pruning must keep
    is_required: bool = False  # it is the run's last checkpoint, which the workers could not write to disk


class Slot:
    """One process's handle on a slot."""

    def __init__(self, path: str) -> None:
        self.path, self.fd = path, os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def close(self) -> None:
        fcntl.flock(self.fd, fcntl.LOCK_UN)  # a child that another thread has forked would otherwise keep the lock
        os.close(self.fd)

    @property
    def sequence(self) -> int:
        return self._header()[0]

    def lock(self, exclusive: bool, timeout_s: float = 0.0) -> bool:
        """Lock the slot for writing or for reading until it is closed. Return False if that takes too long."""
        until = time.monotonic() + timeout_s
        while not self.try_lock(exclusive):
            if time.monotonic() >= until:
                return False
            time.sleep(LOCK_POLL_S)
        return True

    def try_lock(self, exclusive: bool) -> bool:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(self.fd, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            return True
        return False

    def read(self, count: int, offset: int) -> bytes:
        return os.pread(self.fd, count, offset)

    def record(self) -> Snapshot | None:
        """Return the record of the snapshot in this slot, or None if it has no complete one."""
        sequence, offset, length = self._header()
        return msgspec.json.decode(self.read(length, offset), type=Snapshot) if sequence else None

    def clear(self) -> None:
        self.write(0, [HEADER.pack(0, 0, 0)])

    def write(self, offset: int, buffers: Iterable[bytes | memoryview]) -> None:
        for each in buffers:
            buffer = memoryview(each)
            while len(buffer):
                written = os.pwrite(self.fd, buffer, offset)
                buffer, offset = buffer[written:], offset + written

    def read_into(self, buffer: memoryview, offset: int) -> None:
        while len(buffer):
            if not (count := read_into(self.fd, buffer, offset)):
                raise EOFError("A snapshot is shorter than its record states.")
            buffer, offset = buffer[count:], offset + count

    def commit(self, snapshot: Snapshot, sequence: int) -> None:
        data = msgspec.json.encode(snapshot)  # MessagePack cannot hold the 128-bit integers of NumPy's generators
        offset = max(part.offset + part.bytes for part in snapshot.parts)
        self.write(offset, [data])
        self.write(0, [HEADER.pack(sequence, offset, len(data))])

    def _header(self) -> tuple[int, ...]:
        return HEADER.unpack(self.read(HEADER.size, 0).ljust(HEADER.size, b"\0"))


@contextlib.contextmanager
def create_slots(folder: Path | None = None) -> Iterator[list[str]]:
    """Create the two slots, and yield their paths. They use memory only once they are written.

    With a ``folder``, they are unnamed files on that folder's disk instead.
    """
    fds = [memory_file("weft-snapshot") if folder is None else unnamed_file(folder) for _ in range(2)]
    try:
        yield [descriptor_path(fd) for fd in fds]
    finally:
        for fd in fds:
            os.close(fd)


@contextlib.contextmanager
def open_slots(paths: Sequence[str], open_slot: Callable[[str], Slot] = Slot) -> Iterator[list[Slot]]:
    """Yield the slots, oldest first."""
    with contextlib.ExitStack() as stack:
        slots = [stack.enter_context(contextlib.closing(open_slot(path))) for path in paths]
        yield sorted(slots, key=lambda slot: slot.sequence)


def claim_slot(slots: Sequence[Slot], timeout_s: float) -> str:
    """Lock and clear a slot for writing, and return its path, or "" if readers hold them for more than ``timeout_s``.

    This is the older slot, unless that one is being read and so holds a complete snapshot to fall back on.
    """
    until = time.monotonic() + timeout_s
    while True:
        for slot in slots if timeout_s and slots[0].sequence else slots[:1]:
            if slot.try_lock(exclusive=True):
                slot.clear()
                return slot.path
        if time.monotonic() >= until:
            return ""
        time.sleep(LOCK_POLL_S)
