"""Record boundary detection, and splitting of text files into parts of complete records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import BinaryIO, NamedTuple

import numpy as np

from weft.data.partition import Indices
from weft.data.scanned_file import read_at
from weft.data.tables.files import CHUNK
from weft.errors import DataError

NEWLINE, RETURN, QUOTE = b'\n\r"'
MAX_LINE_BYTES = 4 << 20  # longest line of a table; matches the default buffer of Shards


class RecordSpan(NamedTuple):
    """A byte range of a file that contains only complete records."""

    begin: int
    end: int
    lines: int  # number of records; a quoted value may span several lines

    def read(self, file: BinaryIO) -> bytes:
        """Read the range without using the file position, so that threads can share the file."""
        return read_at(file, self.begin, self.end - self.begin)


def record_ends(
    file: BinaryIO, *, quoted: bool, base: int = 0, path: str = "", end: int | None = None
) -> Iterator[Indices]:
    """Scan a file in chunks, and yield an array with the end offsets of the records in each chunk.

    Args:
        file: The file to scan, already positioned at ``base``.
        quoted: Whether to apply CSV rules, under which empty lines and newlines inside quotes do not end a record.
        base: Byte offset of the first record.
        path: File name for error messages.
        end: Byte offset at which to stop, or None to scan to the end of the file.
    """
    last_byte = NEWLINE
    line_begin = base
    num_quotes = 0
    opened_at = 0
    while chunk := file.read(CHUNK if end is None else min(CHUNK, end - base)):
        data = np.frombuffer(chunk, np.uint8)
        newlines = np.flatnonzero(data == NEWLINE)
        if quoted:
            quotes = np.flatnonzero(data == QUOTE)
            newlines = newlines[(np.searchsorted(quotes, newlines) + num_quotes) % 2 == 0]
            num_quotes += len(quotes)
            opened_at = base + int(quotes[-1]) if len(quotes) else opened_at
        ends = newlines + (base + 1)
        if quoted:
            length = np.diff(ends, prepend=line_begin)
            before = np.where(newlines > 0, data[newlines - 1], last_byte)
            blank = (length == 1) | ((length == 2) & (before == RETURN))
            line_begin = int(ends[-1]) if len(ends) else line_begin
            ends = ends[~blank]
        else:
            line_begin = int(ends[-1]) if len(ends) else line_begin
        last_byte = int(data[-1])
        base += len(chunk)
        yield ends
    if num_quotes % 2:
        raise DataError(
            f"{path}: a quoted value is not closed (the last quote is at byte {opened_at + 1}). Close it, and write "
            'any quote within a value as "".'
        )
    if base > line_begin and not (quoted and base == line_begin + 1 and last_byte == RETURN):
        yield np.array([base])


def pieces(ends: Iterable[Indices], begin: int, part_bytes: int, most: int | None, path: str) -> Iterator[RecordSpan]:
    """Group consecutive records into parts of at least ``part_bytes`` bytes. The last part may be shorter.

    Args:
        ends: End offsets of the records, as yielded by ``record_ends``.
        begin: Byte offset of the first record.
        part_bytes: Minimum size of a part.
        most: Maximum size of a record in bytes, or None for ``MAX_LINE_BYTES``. A longer record raises DataError.
        path: File name for error messages.
    """
    last = begin
    count = 0
    for some in ends:
        if not len(some):
            continue
        lengths = np.diff(some, prepend=last)
        longest = int(lengths.max())
        where = f"a record after byte {some[lengths.argmax()] - longest}"
        if most is not None:
            check_length(longest, most, path, where)
        elif longest > MAX_LINE_BYTES:
            raise line_too_long(f"{path}: {where}", MAX_LINE_BYTES)
        last = int(some[-1])
        while len(some):
            k = int(np.searchsorted(some, begin + part_bytes))
            if k == len(some):
                count += k
                break
            yield RecordSpan(begin, int(some[k]), count + k + 1)
            begin = int(some[k])
            count = 0
            some = some[k + 1 :]
    if count:
        yield RecordSpan(begin, last, count)


def line_too_long(where: str, limit: int) -> DataError:
    return DataError(
        f"{where} is longer than {limit / 2**20:g} MiB, the limit for a line of a table. Check that the file has one "
        "record per line and that its quotes are closed. For Shards, a larger buffer_mb raises the limit."
    )


def check_length(nbytes: int, most: int, path: str, what: str) -> None:
    if nbytes > most:
        raise DataError(
            f"{path}: {what} takes {nbytes} bytes, but the shuffle buffer allows at most {most} bytes per record. "
            f"Multiply the buffer_mb argument of Shards by at least {nbytes / most:.3g}, or write smaller records."
        )
