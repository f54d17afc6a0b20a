"""The view of a file through which a scan reads it only once."""

from __future__ import annotations

import os
import threading
import zlib
from typing import BinaryIO

from weft.data.remote import BlockFile, file_size
from weft.utils.arithmetic import ceil_div


class ScannedFile(BlockFile):
    """A file that keeps its latest blocks in memory, and notes the checksum of each block that it reads.

    A scan first finds where a part ends, and then parses it. ``window_bytes`` must cover that distance.
    """

    def __init__(self, source: BinaryIO, block_bytes: int, window_bytes: int) -> None:
        super().__init__(file_size(source), block_bytes)
        self._source = source
        self._capacity = window_bytes // block_bytes + 2
        self._recent: dict[int, bytes] = {}
        self._checksums: dict[int, str] = {}
        self._lock = threading.Lock()

    def fileno(self) -> int:
        return self._source.fileno()

    def read_at(self, offset: int, nbytes: int) -> bytes:
        end = min(offset + nbytes, self.size)
        pieces = []
        for start in range(offset - offset % self.block_bytes, end, self.block_bytes):
            block = self._load(start // self.block_bytes)
            pieces.append(block[max(0, offset - start) : end - start])
        return b"".join(pieces)

    def checksums(self) -> str:
        """Return the checksums of all blocks, after reading those that the scan has skipped."""
        numbers = range(ceil_div(self.size, self.block_bytes))
        for number in numbers:
            if number not in self._checksums:
                self._load(number)
        return "".join(self._checksums[number] for number in numbers)

    def _load(self, number: int) -> bytes:
        with self._lock:
            if number not in self._recent:
                if len(self._recent) == self._capacity:
                    del self._recent[next(iter(self._recent))]
                self._source.seek(number * self.block_bytes)
                self._recent[number] = self._source.read(self.block_bytes)
                self._checksums[number] = checksum(self._recent[number])
            return self._recent[number]


def read_at(file: BinaryIO, offset: int, nbytes: int) -> bytes:
    """Read up to ``nbytes`` without using the file position, so that threads can share the file."""
    raw = getattr(file, "raw", None)
    if isinstance(raw, ScannedFile):
        return raw.read_at(offset, nbytes)
    return os.pread(file.fileno(), nbytes, offset)


def checksum(data: bytes) -> str:
    return f"{zlib.crc32(data):08x}"
