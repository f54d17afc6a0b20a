"""Verified reads and checksummed writes of a checkpoint's safetensors files, in bounded memory and without torch."""

from __future__ import annotations

import contextlib
import math
import os
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import DamagedCheckpoint
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    Region,
    checked_manifest,
    damaged,
    is_frozen,
    path_of,
    provisional_name,
    wrong_files,
)
from weft.resilience.checkpoint_header import CRC32, OFFSETS, STATE, lacks_checksums, with_checksums
from weft.resilience.disk import writing
from weft.storage.bounded_json import decode_json
from weft.storage.bucket import BucketPath, Location
from weft.storage.multipart import PART_BYTES
from weft.storage.stores import Buffer, FileStore, RemoteStore, Store
from weft.utils.background import in_parallel

PIECE_BYTES = 4 << 20  # since format 2, each checksum covers this much of one tensor
THREADS = 8  # for files that are verified or copied at the same time

#: A file's content as pairs of a tensor's name and a piece of it. The header comes first, with the name None.
Pieces = Iterable[tuple[str | None, Buffer]]


def count_pieces(nbytes: int) -> int:
    return math.ceil(nbytes / PIECE_BYTES)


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
    def _decoded_header(self) -> dict[str, Any]:
        return dict(self._decode(self.header[8:], dict[str, Any]))

    @property
    def _metadata(self) -> dict[str, str]:
        return dict(self._decoded_header.get("__metadata__", {}))

    @cached_property
    def table(self) -> dict[str, Any]:
        """The dtype, shape and byte range of each tensor, in file order."""
        return {name: entry for name, entry in self._decoded_header.items() if name != "__metadata__"}

    @property
    def state(self) -> Any:
        """The tree of a process's state, with {"$tensor": name} in place of each tensor."""
        if self.part.state is not None:
            return self.part.state
        return self._decode(self._metadata.get(STATE, "null").encode(), Any)

    @property
    def slices(self) -> dict[str, Region]:
        """The slice table, by name in the file."""
        if not self.part.keys:
            return self.part.slices
        positions = self._decode(self._metadata.get(OFFSETS, "").encode(), list[tuple[int, ...]])
        return {
            name: Region(name, offsets, tuple(entry["shape"]))
            for (name, entry), offsets in zip(self.table.items(), positions)
        }

    @cached_property
    def _checksums(self) -> Mapping[str, list[int] | int]:
        """The CRC of each piece of each tensor, or of each whole tensor in format 1."""
        digits = self._metadata.get(CRC32)
        if digits is None or lacks_checksums(self.header):
            return self.part.crc32
        values = (int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
        checksums = {}
        for name, entry in self.table.items():
            first, end = entry["data_offsets"]
            checksums[name] = list(islice(values, count_pieces(end - first)))
        return checksums

    def _decode(self, data: bytes, kind: Any) -> Any:
        try:
            return decode_json(data, kind)
        except msgspec.DecodeError as error:
            raise self._damaged(f"the header of {self.part.file} cannot be read ({error})") from error

    def read_into(self, name: str, start: int, buffer: memoryview) -> None:
        """Read the bytes of tensor ``name`` from ``start``, and verify every piece that they touch."""
        first, end = (self.part.header_bytes + offset for offset in self.table[name]["data_offsets"])
        start += first
        stop = start + len(buffer)
        self._read(start, buffer)

        checksums = self._checksums.get(name)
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
    return [problem for file_problems in by_file for problem in file_problems]


def verified_manifest(path: Location) -> Manifest:
    """Return a checkpoint's manifest after verifying all its files. Raise CheckpointError if it is damaged."""
    return checked_manifest(path, problems_of)


class Checksummer:
    """Iterates over a file's content once, and computes the checksums on the way if its header lacks them."""

    def __init__(self, pieces: Pieces) -> None:
        self._pieces = iter(pieces)
        self._header = bytes(next(self._pieces)[1])
        self._checksums: list[int] = []
        self._is_needed = lacks_checksums(self._header)

    def __iter__(self) -> Iterator[Buffer]:
        yield self._header
        for _, piece in self._pieces:
            if self._is_needed:
                self._checksums.append(zlib.crc32(piece))
            yield piece

    def final_header(self) -> bytes:
        """Return the header with all checksums. This reads the rest of the content if necessary."""
        if self._is_needed:
            self._checksums += (zlib.crc32(piece) for _, piece in self._pieces)
            self._header = with_checksums(self._header, self._checksums)
            self._is_needed = False
        return self._header

    def final_entry(self, part: Part) -> Part:
        return msgspec.structs.replace(part, header_crc32=zlib.crc32(self.final_header()))


class Staging:
    """The ``Destination`` for a folder from ``publishing.begin``."""

    _intact: set[tuple[Path, int]] = set()  # the frozen files that this process has verified, with their times

    def __init__(self, path: Path) -> None:
        self.path = path

    def has(self, part: Part) -> bool:
        if not is_frozen(part.file):
            return False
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
        """Add a file. ``pieces`` may be iterated twice."""
        return self._link(part, pieces) or self._write(part, pieces)

    def _link(self, part: Part, pieces: Pieces) -> Part | None:
        """Hard-link the file from this step's provisional checkpoint. Return None unless that has the same content."""
        step = re.match(r"\.saving-(\d+)-", self.path.name)
        if step is None:
            return None
        provisional = self.path.with_name(provisional_name(int(step[1])))
        source = provisional / part.file
        with contextlib.suppress(OSError):  # the file is missing, or the file system has no hard links
            if source.stat().st_size == part.bytes:
                part = Checksummer(pieces).final_entry(part)  # the header has the checksums of all tensors
                if not PartReader(folder_store(provisional), part, provisional).problems():
                    os.link(source, self.path / part.file)
                    return part
        return None

    def _write(self, part: Part, pieces: Pieces) -> Part:
        with writing(self.path / part.file, part.bytes):
            content = Checksummer(pieces)
            FileStore(self.path.joinpath).put(part.file, content, durable=True, header=content.final_header)
            return content.final_entry(part)

    def copy(self, part: Part, source: Store, shown: Location) -> Part:
        """Add a file from ``source``, unless it is stored already. Errors call the source ``shown``."""
        if self.has(part):
            return part
        reader = PartReader(source, part, shown)
        return self._link(part, reader.pieces()) or self._write(part, reader.pieces())
