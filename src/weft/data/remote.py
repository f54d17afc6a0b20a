"""Data files in object stores, read in blocks through a cache on the local disk.

The cache is direct-mapped: a block has one possible slot, and is stored with a hash of its identity and content. This
bounds its size, and lets processes share it without locks, because a torn or overwritten slot is only a miss.
"""

from __future__ import annotations

import fnmatch
import io
import os
import shutil
import tempfile
import zlib
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from hashlib import sha256
from typing import Any, BinaryIO

from weft.errors import BucketError
from weft.storage.bucket import BucketPath, cache_folder
from weft.utils.background import in_background
from weft.utils.urls import is_url

BLOCK = 1 << 20  # bytes per request
READ_AHEAD = 4  # blocks in flight during sequential reads
CACHE_SLOTS = 4096


class BlockFile(io.RawIOBase):
    """A read-only file that loads one block at a time."""

    def __init__(self, size: int, block_bytes: int) -> None:
        self.size = size
        self.block_bytes = block_bytes
        self._position = 0
        self._number = -1

    @cached_property
    def _resources(self) -> ExitStack:
        return ExitStack()

    def close(self) -> None:
        self._resources.close()
        super().close()

    def readable(self) -> bool:
        return True

    seekable = readable

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self.size)[whence]
        if position < 0:
            raise OSError(f"Cannot seek to position {position}.")  # zipfile relies on this in short files
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self.size:
            return 0
        number, begin = divmod(self._position, self.block_bytes)
        if number != self._number:
            self._block = self._load(number)
            self._number = number
        data = memoryview(self._block)[begin : begin + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _load(self, number: int) -> bytes:
        raise NotImplementedError


class RemoteFile(BlockFile):
    """The version of an object that existed when it was opened. Without ``retry``, the caller repeats failed reads."""

    version: str

    def __init__(self, url: str, retry: bool) -> None:
        self.path = BucketPath.parse(url, is_pattern=True)
        self._call: Any = self.path.retry if retry else lambda work: work()
        self._pending: dict[int, Future[bytes]] = {}
        size, self.version = self._call(self._stat)
        super().__init__(size, BLOCK)

    def fileno(self) -> int:
        """Download the whole object, for parsers that need a file descriptor."""
        return self._download.fileno()

    @cached_property
    def _download(self) -> BinaryIO:
        copy = self._resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        position = self.tell()
        self.seek(0)
        shutil.copyfileobj(self, copy)
        self.seek(position)
        copy.seek(0)
        return copy

    def _stat(self) -> tuple[int, str]:
        info = self.path.request("info", self.path.url)
        if info["type"] != "file":
            raise BucketError(f"{self.path} is a folder. Use a glob to select its files.")
        tag = info.get("ETag") or info.get("etag") or info.get("mtime") or info
        return info["size"], sha256(f"{info['size']} {tag}".encode()).hexdigest()

    def _load(self, number: int) -> bytes:
        is_sequential = number > 0 and number == self._number + 1

        def attempt() -> bytes:
            self._pending = {
                each: self._pending.get(each) or in_background(partial(self._fetch, each))
                for each in range(number, number + (READ_AHEAD if is_sequential else 1))
                if each * BLOCK < self.size
            }
            return self._pending.pop(number).result()

        return bytes(self._call(attempt))

    def _fetch(self, number: int) -> bytes:
        key = f"{self.path} {self.version} {number}".encode()
        slot = cache_folder() / "data" / str(zlib.crc32(key) % CACHE_SLOTS)
        with suppress(OSError):
            stored = slot.read_bytes()
            if stored[:32] == sha256(key + stored[32:]).digest():
                return stored[32:]

        start = number * BLOCK
        end = min(start + BLOCK, self.size)
        data: bytes = self.path.request("cat_file", self.path.url, start=start, end=end)
        if len(data) != end - start or self._stat()[1] != self.version:
            raise BucketError(f"{self.path} changed while it was read. Restore it, or start a new run.")
        with suppress(OSError):  # a full or read-only disk only costs time
            slot.parent.mkdir(0o700, parents=True, exist_ok=True)
            slot.write_bytes(sha256(key + data).digest() + data)
        return data


def open_binary(path: str, retry: bool = True) -> BinaryIO:
    return io.BufferedReader(RemoteFile(path, retry)) if is_url(path) else open(path, "rb")


def object_version(file: Any) -> str:
    """Return the hash of an open object's size and ETag, or "" for a local file."""
    return getattr(file.raw, "version", "")


def file_size(file: BinaryIO) -> int:
    position = file.tell()
    size = file.seek(0, os.SEEK_END)
    file.seek(position)
    return size


def absolute(path: str) -> str:
    """Return the path as indexes store it. Unlike ``bucket.absolute``, this collapses ".."."""
    return BucketPath.parse(path, is_pattern=True).url if is_url(path) else os.path.abspath(path)


def matching_objects(folder: BucketPath, pattern: str) -> Iterator[str]:
    """Yield relative names by the rules of ``glob.glob``. Unlike fsspec's glob, this never ignores a listing error."""
    first, _, rest = pattern.partition("/")
    if first == "**":
        yield from matching_objects(folder, rest or "*")
        rest = pattern
    for name, size in folder.entries().items():
        is_visible = first.startswith(".") or not name.startswith(".")
        if name == first or (is_visible and fnmatch.fnmatchcase(name, first)):
            if rest and size is None:
                yield from (f"{name}/{each}" for each in matching_objects(folder / name, rest))
            elif not rest and size is not None:
                yield name
