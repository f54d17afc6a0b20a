"""Verified reads and checksummed writes of a checkpoint's safetensors files, in bounded memory and without torch."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import DamagedCheckpoint
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    checked_manifest,
    damaged,
    path_of,
    wrong_files,
)
from weft.resilience.disk import writing
from weft.storage.bounded_json import decode_json
from weft.storage.bucket import BucketPath, Location
from weft.storage.multipart import PART_BYTES
from weft.storage.stores import Buffer, FileStore, RemoteStore, Store
from weft.utils.background import in_parallel

PIECE_BYTES = 4 << 20  # each checksum of format 2 covers this much of one tensor
THREADS = 8  # for files that are verified or copied at the same time

#: A file's content as pairs of a tensor's name and a piece of it. The header comes first, with the name None.
Pieces = Iterable[tuple[str | None, Buffer]]


def folder_store(checkpoint: Location) -> Store:
    if isinstance(checkpoint, BucketPath):
        return RemoteStore(lambda name, *span: path_of(checkpoint, name).read_bytes(*span), PART_BYTES)
    return FileStore(lambda name: path_of(checkpoint, name))


class PartReader:
    """Reads one file of the checkpoint at ``path`` from ``store``. Damage raises DamagedCheckpoint."""

    def __init__(self, store: Store, part: Part, path: Location) -> None:
        self.store = store
        self.part = part
        self.path = path
        self._problem = ""
        self._verified: set[tuple[str, int]] = set()

    @cached_property
    def header(self) -> bytes:
        header = memoryview(bytearray(min(self.part.header_bytes, self.part.bytes)))
        self._read(0, header)
        if zlib.crc32(header) != self.part.header_crc32:
            raise self._damaged(f"the header of {self.part.file} does not match its checksum")
        return bytes(header)

    @cached_property
    def table(self) -> dict[str, Any]:
        """The dtype, shape and byte range of each tensor, in file order."""
        try:
            table = decode_json(self.header[8:], dict[str, Any])
        except msgspec.DecodeError as error:
            raise self._damaged(f"the header of {self.part.file} cannot be read ({error})") from error
        table.pop("__metadata__", None)
        return table

    def read_into(self, name: str, start: int, buffer: memoryview) -> None:
        """Read the bytes of tensor ``name`` from ``start``, and verify every piece that they touch."""
        first, end = (self.part.header_bytes + offset for offset in self.table[name]["data_offsets"])
        start += first
        stop = start + len(buffer)
        self._read(start, buffer)

        checksums = self.part.crc32.get(name)
        if checksums is None or start == stop:  # a snapshot has no checksums
            return
        size = PIECE_BYTES
        if isinstance(checksums, int):
            size = end - first
            checksums = [checksums]
        for index in range((start - first) // size, (stop - 1 - first) // size + 1):
            if (name, index) in self._verified:
                continue
            low = first + index * size
            high = min(low + size, end)
            crc32 = self._checksum(low, start, 0)
            crc32 = zlib.crc32(buffer[max(0, low - start) : high - start], crc32)
            if [self._checksum(stop, high, crc32)] != checksums[index : index + 1]:
                raise self._damaged(f"tensor {name!r} of {self.part.file} does not match its checksum")
            self._verified.add((name, index))

    def pieces(self) -> Pieces:
        """Yield the whole file. Each piece is valid only until the next one is requested."""
        yield None, self.header
        for name in self.table:
            for piece in self._pieces_of(name):
                yield name, piece

    def problems(self) -> list[str]:
        """Verify the whole file, and describe the damaged header or each damaged tensor."""
        try:
            names = list(self.table)
        except DamagedCheckpoint:
            return [self._problem]
        problems = []
        for name in names:
            try:
                for _ in self._pieces_of(name):
                    pass
            except DamagedCheckpoint:
                problems.append(self._problem)
        return problems

    def _pieces_of(self, name: str) -> Iterator[memoryview]:
        first, end = self.table[name]["data_offsets"]
        buffer = memoryview(bytearray(min(PIECE_BYTES, end - first)))
        for start in range(0, end - first, PIECE_BYTES):
            piece = buffer[: end - first - start]
            self.read_into(name, start, piece)
            yield piece

    def _checksum(self, start: int, stop: int, crc32: int) -> int:
        for offset in range(start, stop, PIECE_BYTES):
            buffer = memoryview(bytearray(min(PIECE_BYTES, stop - offset)))
            self._read(offset, buffer)
            crc32 = zlib.crc32(buffer, crc32)
        return crc32

    def _read(self, offset: int, buffer: memoryview) -> None:
        try:
            self.store.read_into(self.part.file, offset, buffer)
        except OSError as error:
            raise self._damaged(f"{self.part.file} cannot be read ({error.strerror})") from error

    def _damaged(self, problem: str) -> DamagedCheckpoint:
        self._problem = problem
        return damaged(self.path, problem)


def problems_of(path: Location, manifest: Manifest) -> list[str]:
    """Verify all files of the checkpoint at ``path``, and return what is wrong with them."""
    problems = wrong_files(path, manifest)
    if problems:
        return problems
    by_file = in_parallel(lambda part: PartReader(folder_store(path), part, path).problems(), manifest.parts, THREADS)
    return [problem for found in by_file for problem in found]


def verified_manifest(path: Location) -> Manifest:
    """Return a checkpoint's manifest after verifying all its files. Raise CheckpointError if it is damaged."""
    return checked_manifest(path, problems_of)


def write_checksummed(part: Part, pieces: Pieces, put: Callable[[Iterable[Buffer]], None]) -> Part:
    """Pass a file's content to ``put``, and return its entry with the checksums."""
    # Frozen tensors and copied files have checksums already. Only those of format 1 must be replaced.
    known = {name: each for name, each in part.crc32.items() if isinstance(each, list)}
    crc32 = dict(known)

    def checksummed() -> Iterator[Buffer]:
        for name, piece in pieces:
            if name is not None and name not in known:
                crc32.setdefault(name, []).append(zlib.crc32(piece))
            yield piece

    put(checksummed())
    return msgspec.structs.replace(part, crc32=crc32)


class Staging:
    """The ``Destination`` for a folder from ``publishing.begin``."""

    _intact: set[tuple[Path, int]] = set()  # the frozen files that this process has verified, with their times

    def __init__(self, path: Path) -> None:
        self.path = path

    def has(self, part: Part) -> bool:
        file = path_of(self.path, part.file)
        try:
            status = file.stat()
        except OSError:
            return False
        if (file, status.st_mtime_ns) not in self._intact:
            if status.st_size != part.bytes or PartReader(folder_store(self.path), part, self.path).problems():
                return False
            self._intact.add((file, status.st_mtime_ns))
        return True

    def add(self, part: Part, pieces: Pieces) -> Part:
        with writing(self.path / part.file, part.bytes):
            return write_checksummed(part, pieces, partial(FileStore(self.path.joinpath).put, part.file, durable=True))

    def copy(self, part: Part, source: Store, shown: Location) -> Part:
        """Add a file from ``source``, unless it is stored already. Errors call the source ``shown``."""
        return part if self.has(part) else self.add(part, PartReader(source, part, shown).pieces())
