"""The limit on the unpacked copies of files that have no random access, such as compressed ones.

A reader keeps only its most recently used copies. In a fully random order, it would unpack a file again for nearly
every part. The sampler therefore finishes one *window* of files, which fits the limit, before it begins the next.
"""

from __future__ import annotations

import io
import os
import resource
import shutil
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import BinaryIO

import msgspec

from weft.data.formats import FileIndex, Format
from weft.data.remote import BlockFile
from weft.data.shared_files import shared_file
from weft.data.tables.files import temporary

# The order of a run's records depends on these two values.
MIN_FILES = 2  # that are shuffled together, however large they are
MAX_FILES = 64

SMALL_BYTES = 64 << 20  # a larger copy is too expensive to give up for its descriptor
BLOCK = 1 << 18


def windows(files: Iterable[int], sizes: Sequence[int], limit_bytes: float) -> dict[int, int]:
    """Divide ``files`` in order into windows, and return the window of each. ``sizes`` has the bytes of all copies."""
    window_of = {}
    number = 0
    held: list[int] = []
    for file in files:
        if sizes[file]:
            if len(held) == MAX_FILES or not _fits([*held, sizes[file]], limit_bytes):
                number += 1
                held = []
            held.append(sizes[file])
        window_of[file] = number
    return window_of


def _fits(sizes: Sequence[int], limit_bytes: float) -> bool:
    return len(sizes) <= MIN_FILES or sum(sizes) <= limit_bytes


class UnpackedFiles:
    """The copies that one reader has open. Other readers on the host share them."""

    def __init__(self, format: Format, entries: Sequence[FileIndex], sizes: Sequence[int], limit_bytes: float) -> None:
        self.format = format
        self.entries = entries
        self.sizes = sizes
        self.limit_bytes = limit_bytes
        self._copies: OrderedDict[int, io.FileIO] = OrderedDict()  # most recently used last

    def plain(self, file: BinaryIO, number: int) -> BinaryIO:
        """Return the content that ``Format.plain`` gives for ``file``, which is file ``number`` of the index."""
        entry = self.entries[number]
        if number in self._copies:
            self._copies.move_to_end(number)
        elif self.sizes[number]:
            self._make_room(number)
            key = msgspec.json.encode([type(self.format).__qualname__, entry])
            self._copies[number] = shared_file(key, lambda: _detach(self.format.plain(file, entry), entry.path))
        else:
            converted = self.format.plain(file, entry)  # a user's format may convert what the index does not show
            if converted is file:
                return file
            self._copies[number] = _detach(converted, entry.path)
        return io.BufferedReader(_View(self._copies[number]))

    def _make_room(self, number: int) -> None:
        while not _fits([self.sizes[each] for each in (*self._copies, number)], self.limit_bytes):
            _, oldest = self._copies.popitem(last=False)
            oldest.close()
        small = [each for each in self._copies if self.sizes[each] <= SMALL_BYTES]
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if len(small) >= max(MAX_FILES, open_files // 4):  # files that fit the limit are read in a fully random order
            self._copies.pop(small[0]).close()


def _detach(file: BinaryIO, path: str) -> io.FileIO:
    """Close ``file``, and return its content as an unnamed file."""
    with file:
        if isinstance(getattr(file, "name", None), int):
            return io.FileIO(os.dup(file.fileno()))
        file.seek(0)
        with temporary(path, lambda out: shutil.copyfileobj(file, out)) as copy:
            return io.FileIO(os.dup(copy.fileno()))


class _View(BlockFile):
    """A view with its own position, because forked processes share that of a descriptor."""

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        super().__init__(os.fstat(self.fileno()).st_size, BLOCK)

    def fileno(self) -> int:
        return self._file.fileno()

    def _load(self, number: int) -> bytes:
        return os.pread(self.fileno(), BLOCK, number * BLOCK)
