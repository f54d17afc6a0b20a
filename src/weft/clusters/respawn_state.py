"""A small shared-memory store in which a process saves state for its replacement, in case it is killed."""

from __future__ import annotations

import mmap
from collections.abc import Sequence

HALF = 32 << 10  # bytes per buffer; pages are allocated on first write
_LENGTH = 4


class RespawnState:
    """Shared memory in which each process can save a small state for its replacement. Create it before forking.

    Each process writes to two buffers in turn, so that an interrupted write does not destroy the previous state.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.members = tuple(members)
        self._memory = mmap.mmap(-1, (1 + 2 * HALF) * max(1, len(members)))

    def write(self, member: int, data: bytes) -> None:
        """Save ``data`` for process ``member``. If the process is killed during the write, the old data stays valid."""
        assert len(data) <= HALF - _LENGTH
        which = self._which(member)
        half = 2 if self._memory[which] == 1 else 1
        start = which + 1 + (half - 1) * HALF
        self._memory[start : start + _LENGTH + len(data)] = len(data).to_bytes(_LENGTH, "little") + data
        self._memory[which] = half

    def read(self, member: int) -> bytes:
        """Return the data that ``member`` saved, or empty bytes if it saved none."""
        which = self._which(member)
        if not (half := self._memory[which]):
            return b""
        start = which + 1 + (half - 1) * HALF
        length = int.from_bytes(self._memory[start : start + _LENGTH], "little")
        return self._memory[start + _LENGTH : start + _LENGTH + length]

    def _which(self, member: int) -> int:
        return self.members.index(member) * (1 + 2 * HALF)
