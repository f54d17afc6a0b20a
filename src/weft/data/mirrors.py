"""Redundant copies of the files of ``Shards``.

The scan compares the copies of each file and records a checksum for every block. Formats then read through
``MirroredFile``, which verifies a block after loading it into memory. A file may therefore change or disappear at any
moment without affecting the records.
"""

from __future__ import annotations

import glob
import io
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

from weft.data.formats import FileIndex, Scan
from weft.data.remote import BlockFile, absolute, file_size, matching_objects, object_version, open_binary
from weft.data.scanned_file import ScannedFile, checksum
from weft.errors import BucketError, BucketUnavailable, ConfigError, DataError
from weft.storage.bucket import BucketPath
from weft.utils.urls import is_url

BLOCK = 1 << 18  # bytes per checksum; stored indexes depend on this value
DIFFERENT = "has the wrong content (checksum mismatch)"

Paths = str | Path | Iterable[str | Path]
Warn = Callable[[str], None]


def as_list(paths: Paths) -> list[str]:
    given = [os.fspath(path) for path in ([paths] if isinstance(paths, (str, Path)) else paths)]
    return [absolute(path) if is_url(path) else path for path in given]  # rejects passwords


def split_root(paths: Sequence[str]) -> tuple[str, list[str]]:
    """Return the deepest folder without wildcards that contains all ``paths``, and the paths relative to it."""
    if any(map(is_url, paths)):
        common = re.split(r"[*?[]", os.path.commonprefix(paths))[0]  # noqa: RUF071, commonpath removes "//"
        root = os.path.dirname(common)
        if not root:
            raise ConfigError("Shards: with mirrors, paths cannot mix stores and local files. Use one location.")
    else:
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
                folder = absolute(mirror[0])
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
            names = {name for root in self.roots for name in _matches(root, pattern)}
        return [os.path.join(self.roots[0], name) for name in sorted(names)]

    def copies(self, path: str) -> list[str]:
        """Return the path in every location of a file in the first one."""
        return [absolute(os.path.join(root, os.path.relpath(path, self.roots[0]))) for root in self.roots]


def _matches(root: str, pattern: str) -> Iterable[str]:
    if is_url(root):
        objects = list(matching_objects(BucketPath.parse(root, is_pattern=True), pattern))
        return [pattern] if pattern in objects else objects  # as on a disk, an existing name is not a glob
    names = glob.glob(pattern, root_dir=root, recursive=True)
    return [name for name in names if os.path.isfile(os.path.join(root, name))]


def scan_copies(
    copies: Sequence[str], scan: Callable[[BinaryIO, str], Scan], warn: Warn, window_bytes: int
) -> tuple[str, Scan, FileIndex]:
    """Compare the copies of a file, and return an intact one with its scan and its index entry.

    More than half of the copies must have the same content. A copy that ``scan`` rejects does not count, unless it is
    longer than the valid ones, which could then be truncated. The entry has the first path and no modification time, so
    it does not depend on which copies are intact. Objects that all have the same ETag are not read to compare them.
    ``window_bytes`` is passed to ``ScannedFile``.
    """
    tags = set()
    for copy in copies:
        with suppress(OSError), open_binary(copy) as file:
            tags.add(object_version(file))

    problems: dict[str, str] = {}
    versions: dict[str, tuple[int, str]] = {}  # size and checksums, by copy
    scans: dict[tuple[int, str], Scan] = {}

    def examine(copy: str, file: BinaryIO) -> None:
        before = _stamp(file)
        tag = object_version(file) if len(tags) <= 1 else ""
        view = ScannedFile(file, BLOCK, window_bytes)

        def identify() -> tuple[int, str]:
            versions[copy] = (view.size, tag or view.checksums())
            return versions[copy]

        if scans and identify() in scans:
            return
        try:
            scanned = scan(io.BufferedReader(view), copy)
        finally:  # an invalid copy may vote too
            version = identify()
        if _stamp(file) != before:
            raise DataError(f"{copy} was modified during the scan. Wait until it is complete.")
        scans[version] = scanned

    for copy in copies:
        try:
            with open_binary(copy) as file:
                examine(copy, file)
        except Exception as error:  # parsers raise many types of errors on corrupt input
            if len(versions) == len(copies) and len(set(versions.values())) == 1:
                raise  # all copies are equal, so the problem is in the data or in an option
            problems[copy] = _unreadable(error) if isinstance(error, OSError) else f"is invalid: {error}".rstrip(".")
    good = _majority_copy(copies, versions, problems)
    size, checksums = versions[good]
    for copy in copies:
        # Use the same words as MirroredFile, so that the run's output shows each warning once.
        if copy in versions and versions[copy] != versions[good]:
            problems[copy] = _wrong_size(versions[copy][0], size) or DIFFERENT
        if copy in problems:
            warn(_warning(copy, problems[copy], good))
    scanned = scans[size, checksums]
    return good, scanned, scanned.entry(copies[0], size, 0, checksums)


def _majority_copy(copies: Sequence[str], versions: Mapping[str, tuple[int, str]], problems: dict[str, str]) -> str:
    """Return a copy without ``problems`` whose version has the majority, or raise an error that lists every copy."""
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
    return good


class MirroredFile(BlockFile):
    """A read-only file that takes each block from the first copy in which it matches the checksum in ``entry``.

    ``failed`` holds the copies that have been reported to ``warn``, and is updated in place. They are tried last.
    """

    def __init__(self, entry: FileIndex, copies: Sequence[str], failed: set[str], warn: Warn) -> None:
        self.entry = entry
        self.copies = copies
        self.failed = failed
        self.warn = warn
        self._open = cache(lambda copy: self._resources.enter_context(open_binary(copy, retry=False)))
        super().__init__(entry.size, BLOCK)

    def _load(self, number: int) -> bytes:
        attempt = partial(self._try_copies, number)
        # The watchdog lets a worker wait inside ``retry``.
        return BucketPath(self.entry.path).retry(attempt) if any(map(is_url, self.copies)) else attempt()

    def _try_copies(self, number: int) -> bytes:
        problems: dict[str, str] = {}
        outage = None
        expected = self.entry.checksums
        assert expected
        for copy in sorted(self.copies, key=self.failed.__contains__):
            try:
                file = self._open(copy)  # not a memory map, which raises SIGBUS if the file is truncated
                file.seek(number * BLOCK)
                block = file.read(BLOCK)
                size = file_size(file)
            except (OSError, BucketError) as error:
                problems[copy] = _unreadable(error)
                if isinstance(error, BucketUnavailable):
                    outage = error
                continue
            is_intact = object_version(file) == expected or expected.startswith(checksum(block), 8 * number)
            if size == self.size and is_intact:
                for bad, problem in problems.items():
                    if bad not in self.failed:
                        self.failed.add(bad)
                        self.warn(_warning(bad, problem, copy))
                return block
            problems[copy] = _wrong_size(size, self.entry.size) or DIFFERENT
        if outage:
            self.warn(f"{outage} Waiting for the data.")
        raise outage or _no_copy_error(self.copies, problems)


def _stamp(file: BinaryIO) -> object:
    return object_version(file) or os.fstat(file.fileno()).st_mtime_ns


def _unreadable(error: Exception) -> str:
    return f"cannot be read: {getattr(error, 'strerror', None) or error}".rstrip(".")


def _wrong_size(size: int, expected: int) -> str:
    return "" if size == expected else f"has {size} bytes instead of {expected}"


def _warning(copy: str, problem: str, good: str) -> str:
    return f"{copy} {problem}. Using the copy {good}."


def _listing(copies: Sequence[str], problems: Mapping[str, str]) -> str:
    return "".join(f"\n  {copy} {problems[copy]}." for copy in copies)


def _no_copy_error(copies: Sequence[str], problems: Mapping[str, str]) -> DataError:
    return DataError(f"No copy of {copies[0]} is usable:{_listing(copies, problems)}\nRestore or fix one of them.")
