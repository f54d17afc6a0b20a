"""A keeper's cache of what its workers load from other hosts, so that each byte reaches the host once."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from io import FileIO

from weft.clusters.agents.routes import Address, Fetcher, Route
from weft.storage.stores import REMOTE_CHUNK_BYTES

FETCHES = 4  # at the same time
WATCH_S = 0.1

Chunk = tuple[str, int]  # a file's name on its host, and an offset


class ChunkCache:
    """Chunks of remote files. Any thread may call it.

    Args:
        file: An empty file for the chunks. Those that exceed ``limit_bytes`` are fetched each time.
        address: Where other hosts can ask for the chunks, if anywhere.
    """

    def __init__(self, fetcher: Fetcher, file: FileIO, limit_bytes: float, address: Address | None) -> None:
        self._fetcher = fetcher
        self._file = file
        self._limit_bytes = limit_bytes
        self._address = address
        self._spans: dict[Chunk, tuple[int, int]] = {}  # the length and the position in the file
        self._end = 0
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._fetching: dict[Chunk, threading.Lock] = {}
        self._requested: set[Chunk] = set()
        self._threads = ThreadPoolExecutor(FETCHES, "chunk-cache")

    def read(self, route: Route, offset: int, count: int) -> bytes:
        """Return a range of a file, and fetch the chunks that are missing."""
        starts = range(offset - offset % REMOTE_CHUNK_BYTES, offset + count, REMOTE_CHUNK_BYTES)
        return b"".join(self._threads.map(partial(self._read_chunk, route, offset, offset + count), starts))

    def lend(self, name: str, offset: int) -> bytes:
        """Return a chunk for another host, after waiting for it if it is being fetched."""
        with self._fetching.get((name, offset), contextlib.nullcontext()):
            data = self._stored((name, offset), 0, REMOTE_CHUNK_BYTES)
        if data is None:
            raise OSError(errno.ENOENT, "the chunk is not cached")
        return data

    def clear(self) -> None:
        """Free the memory. Reading remains possible."""
        with self._lock:
            self._spans = {}
            self._end = 0
            os.ftruncate(self._file.fileno(), 0)
        self._fetcher.close()

    def yield_space(self, free_bytes: Callable[[], float]) -> None:
        """Clear the cache whenever it exceeds twice the free space, which the workers need more. Return once closed."""
        while not self._closed.wait(WATCH_S):
            with contextlib.suppress(OSError, ValueError):  # it was closed in the meantime
                if self._end and self._end > 2 * free_bytes():
                    self.clear()

    def close(self) -> None:
        self._closed.set()
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._limit_bytes = 0
        self.clear()
        self._file.close()

    def _read_chunk(self, route: Route, offset: int, stop: int, start: int) -> bytes:
        """Return the part of the chunk at ``start`` that lies between ``offset`` and ``stop``."""
        chunk = route.name, start
        low = max(offset - start, 0)
        high = min(stop - start, REMOTE_CHUNK_BYTES)
        with self._fetching.setdefault(chunk, threading.Lock()):
            data = self._stored(chunk, low, high)
            if data is not None:
                return data
            if self._end >= self._limit_bytes:
                return self._fetcher.fetch(route, start + low, high - low)

            # A host joins a chunk's chain only once. Otherwise two hosts could wait for each other.
            address = None if chunk in self._requested else self._address
            self._requested.add(chunk)
            data = self._fetcher.fetch(route, start, REMOTE_CHUNK_BYTES, address)
            self._store(chunk, data)
            return data[low:high]

    def _stored(self, chunk: Chunk, low: int, high: int) -> bytes | None:
        with self._lock:
            if chunk not in self._spans:
                return None
            length, position = self._spans[chunk]
            return os.pread(self._file.fileno(), max(0, min(high, length) - low), position + low)

    def _store(self, chunk: Chunk, data: bytes) -> None:
        with self._lock, contextlib.suppress(OSError):  # a full disk only costs traffic
            if self._end < self._limit_bytes and os.pwrite(self._file.fileno(), data, self._end) == len(data):
                self._spans[chunk] = len(data), self._end
                self._end += len(data)
