"""Redundant copies of the files of ``Shards``.

The scan compares the copies of each file and records a checksum for every block. Formats then read through
``MirroredFile``, which verifies a block after loading it into memory. A file may therefore change or disappear at any
moment without affecting the records.
"""

from __future__ import annotations

import glob
import io
import os
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO

from weft.data.formats import FileIndex, Scan
from weft.errors import ConfigError, DataError

BLOCK = 1 << 18  # bytes per checksum; stored indexes depend on this value
DIFFERENT = "has the wrong content (checksum mismatch)"

Paths = str | Path | Iterable[str | Path]
Warn = Callable[[str], None]


def as_list(paths: Paths) -> list[str]:
    return [os.fspath(path) for path in ([paths] if isinstance(paths, (str, Path)) else paths)]


def split_root(paths: Sequence[str]) -> tuple[str, list[str]]:
    """Return the deepest folder without wildcards that contains all ``paths``, and the paths relative to it."""
    fixed = [takewhile(lambda part: not glob.has_magic(part), Path(path).parent.parts) for path in paths]
    root = os.path.commonpath([os.path.abspath(Path(*parts)) for parts in fixed])
    return root, [os.path.relpath(path, root) for path in paths]


class Locations:
    """The folders that hold a dataset: first that of ``paths``, and then those of its mirrors."""

    def __init__(self, paths: Sequence[str], mirrors: Iterable[Paths]) -> None:
        root, self.patterns = split_root(paths)
        self.roots = [root]
        for mirror in map(as_list, mirrors):
            if mirror and split_root(mirror)[1] == self.patterns:
                folder = split_root(mirror)[0]
            elif len(mirror) == 1 and not set(mirror[0]) & set("*?") and not os.path.isfile(mirror[0]):
                folder = os.path.abspath(mirror[0])
            else:
                raise ConfigError(
                    f"Shards: the mirror {mirror} does not name the same files as paths, such as {self.patterns[0]!r}. "
                    f"Copies are matched by name. Pass the folder that is a copy of {root}."
                )
            if folder in self.roots:
                raise ConfigError(f"Shards: {folder} is given twice. Each mirror must be a separate copy of the data.")
            self.roots.append(folder)

    def expand(self, number: int) -> list[str]:
        """Return the files that match path ``number`` in any location, as paths in the first location."""
        pattern = self.patterns[number]
        names = {pattern}
        if glob.has_magic(pattern) and not any(os.path.exists(os.path.join(root, pattern)) for root in self.roots):
            names = {
                name
                for root in self.roots
                for name in glob.glob(pattern, root_dir=root, recursive=True)
                if os.path.isfile(os.path.join(root, name))
            }
        return [os.path.join(self.roots[0], name) for name in sorted(names)]

    def copies(self, path: str) -> list[str]:
        """Return the path in every location of a file in the first one."""
        return [os.path.normpath(os.path.join(root, os.path.relpath(path, self.roots[0]))) for root in self.roots]


def scan_copies(
    copies: Sequence[str], scan: Callable[[BinaryIO, str], Scan], warn: Warn
) -> tuple[str, Scan, FileIndex]:
    """Compare the copies of a file, and return an intact one with its scan and its index entry.

    More than half of the copies must have the same content. A copy that ``scan`` rejects does not count, unless it is
    longer than the valid ones, which could then be truncated. The entry has the first path and no modification time, so
    it does not depend on which copies are intact.
    """
    problems: dict[str, str] = {}
    versions: dict[str, tuple[int, str]] = {}  # size and checksums, by copy
    scans: dict[tuple[int, str], Scan] = {}
    for copy in copies:
        try:
            with open(copy, "rb") as file:
                before = os.fstat(file.fileno())
                checksums = "".join(map(checksum, iter(lambda: file.read(BLOCK), b"")))
                version = versions[copy] = file.tell(), checksums
                if version not in scans:
                    file.seek(0)
                    scanned = scan(file, copy)
                    if os.fstat(file.fileno()).st_mtime_ns != before.st_mtime_ns:
                        raise DataError(f"{copy} was modified during the scan. Wait until it is complete.")
                    scans[version] = scanned
        except Exception as error:  # parsers raise many types of errors on corrupt input
            if len(versions) == len(copies) and len(set(versions.values())) == 1:
                raise  # all copies are equal, so the problem is in the data or in an option
            problems[copy] = _unreadable(error) if isinstance(error, OSError) else f"is invalid: {error}".rstrip(".")
    valid = [copy for copy in copies if copy not in problems]
    if not valid:
        raise _no_copy_error(copies, problems)
    longest = max(versions[copy][0] for copy in valid)
    votes = [version for copy, version in versions.items() if copy in valid or version[0] > longest]
    good = max(valid, key=lambda copy: votes.count(versions[copy]))
    if 2 * votes.count(versions[good]) <= len(votes):
        for copy in valid:
            problems[copy] = f"has {versions[copy][0]} bytes and the checksum {checksum(versions[copy][1].encode())}"
        raise DataError(
            f"The copies of {copies[0]} differ, and there is no majority to show which is right:"
            f"{_listing(copies, problems)}\nDelete or replace the wrong copy."
        )
    size, checksums = versions[good]
    for copy in copies:
        # Use the same words as MirroredFile, so that the run's output shows each warning once.
        if copy in versions and versions[copy] != versions[good]:
            problems[copy] = _wrong_size(versions[copy][0], size) or DIFFERENT
        if copy in problems:
            warn(_warning(copy, problems[copy], good))
    scanned = scans[size, checksums]
    return good, scanned, scanned.entry(copies[0], size, 0, checksums)


class MirroredFile(io.RawIOBase):
    """A read-only file that takes each block from the first copy in which it matches the checksum in ``entry``.

    ``failed`` holds the copies that have been reported to ``warn``, and is updated in place. They are tried last.
    """

    def __init__(self, entry: FileIndex, copies: Sequence[str], failed: set[str], warn: Warn) -> None:
        self.entry, self.copies, self.failed, self.warn = entry, copies, failed, warn
        self._position, self._number, self._block = 0, -1, b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self.entry.size)[whence]
        if position < 0:
            raise OSError(f"Cannot seek to position {position}.")  # zipfile relies on this in short files
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self.entry.size:
            return 0
        number, begin = divmod(self._position, BLOCK)
        if number != self._number:
            self._number, self._block = number, self._load(number)
        data = memoryview(self._block)[begin : begin + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _load(self, number: int) -> bytes:
        problems: dict[str, str] = {}
        for copy in sorted(self.copies, key=self.failed.__contains__):
            try:
                with open(copy, "rb") as file:  # not a memory map, which raises SIGBUS if the file is truncated
                    file.seek(number * BLOCK)
                    block, size = file.read(BLOCK), os.fstat(file.fileno()).st_size
            except OSError as error:
                problems[copy] = _unreadable(error)
                continue
            if size == self.entry.size and (self.entry.checksums or "").startswith(checksum(block), 8 * number):
                for bad, problem in problems.items():
                    if bad not in self.failed:
                        self.failed.add(bad)
                        self.warn(_warning(bad, problem, copy))
                return block
            problems[copy] = _wrong_size(size, self.entry.size) or DIFFERENT
        raise _no_copy_error(self.copies, problems)


def checksum(data: bytes) -> str:
    return f"{zlib.crc32(data):08x}"


def _unreadable(error: OSError) -> str:
    return f"cannot be read: {error.strerror or error}"


def _wrong_size(size: int, expected: int) -> str:
    return "" if size == expected else f"has {size} bytes instead of {expected}"


def _warning(copy: str, problem: str, good: str) -> str:
    return f"{copy} {problem}. Using the copy {good}."


def _listing(copies: Sequence[str], problems: Mapping[str, str]) -> str:
    return "".join(f"\n  {copy} {problems[copy]}." for copy in copies)


def _no_copy_error(copies: Sequence[str], problems: Mapping[str, str]) -> DataError:
    return DataError(f"No copy of {copies[0]} is usable:{_listing(copies, problems)}\nRestore or fix one of them.")
