"""Stores, which hold the files of checkpoints and snapshots: on a disk, in memory, on another host or in a bucket."""

from __future__ import annotations

import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path

from weft.machine.linux import read_into, start_writeback

REMOTE_CHUNK_BYTES = 1 << 20  # small enough that a channel's other messages do not wait long behind it
WRITEBACK_BYTES = 8 << 20

Buffer = bytes | bytearray | memoryview


class Store(ABC):
    """Named files that are read by byte range. A failure raises OSError."""

    @abstractmethod
    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        """Read into the start of ``buffer``, and return the number of bytes read, which is 0 at the end of the file."""

    def is_local(self, name: str) -> bool:
        """Return True if this store has a file on this host, while others may be remote."""
        return False

    def read_into(self, name: str, offset: int, buffer: memoryview) -> None:
        while len(buffer):
            count = self.read_some(name, offset, buffer)
            if not count:
                raise OSError(errno.EIO, "the file ends too early")
            buffer = buffer[count:]
            offset += count

    def get(self, name: str, offset: int, count: int) -> memoryview:
        """Return up to ``count`` bytes from ``offset``."""
        buffer = memoryview(bytearray(count))
        return buffer[: self.read_some(name, offset, buffer)]


class FileStore(Store):
    """Files that this process can open, at ``path_of(name)``. Files in memory have paths under /proc."""

    def __init__(self, path_of: Callable[[str], str | Path]) -> None:
        self.path_of = path_of

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        with open(self.path_of(name), "rb", buffering=0) as file:
            return read_into(file.fileno(), buffer, offset)

    def put(
        self, name: str, chunks: Iterable[Buffer], durable: bool = False, header: Callable[[], bytes] | None = None
    ) -> None:
        """Write a file. An existing one is overwritten in place, which saves allocating its memory again.

        ``header`` is called after the last chunk, and its result replaces the start of the file.
        """
        with open(os.open(self.path_of(name), os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            start = end = 0
            for chunk in chunks:
                end += file.write(chunk)
                if durable and end - start >= WRITEBACK_BYTES:  # otherwise, the disk is idle until the fsync
                    start_writeback(file.fileno(), start, end - start)
                    start = end
            file.truncate()
            if header is not None:
                file.seek(0)
                file.write(header())
                file.flush()
            if durable:
                os.fsync(file.fileno())


class RemoteStore(Store):
    """A store that is reached through ``fetch``, a remote ``Store.get``. Neighboring small reads share one call."""

    def __init__(self, fetch: Callable[[str, int, int], Buffer], max_bytes: int = REMOTE_CHUNK_BYTES) -> None:
        self._fetch = fetch
        self._max_bytes = max_bytes
        self._name = ""
        self._offset = 0
        self._chunk = memoryview(b"")

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        if name != self._name or not 0 <= offset - self._offset < len(self._chunk):
            count = min(max(REMOTE_CHUNK_BYTES, len(buffer)), self._max_bytes)
            self._chunk = memoryview(self._fetch(name, offset, count))
            self._name = name
            self._offset = offset
        data = self._chunk[offset - self._offset :][: len(buffer)]
        buffer[: len(data)] = data
        return len(data)
