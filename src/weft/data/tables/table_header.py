"""Header detection for text tables.

The header is not always the first line, and may be followed by a row of units. It is found by comparing the first rows
with later ones: a word at the top of a column of numbers or dates is a column name. Numbers such as sensor IDs or years
can be column names too. If the header is ambiguous, a DataError asks the user to set ``header=``.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from weft.data.tables.cells import (
    MISSING,
    MOSTLY,
    fit,
    has_digit,
    is_number,
    is_word,
    kind_of_cells,
    rough_int,
    rough_value,
    trimmed,
)
from weft.data.tables.files import AUTO, shortened
from weft.errors import ConfigError, DataError


class TableHeader(NamedTuple):
    """The row index of the first record, and the column names (empty if the table has no header)."""

    first: int
    names: list[str]


def find_header(cells: Sequence[list[str]], lines: Sequence[int], width: int, wanted: str, path: str) -> TableHeader:
    """Find the header among the first rows of a table.

    Args:
        cells: The first rows, split into cells.
        lines: Line number of each row in the file.
        width: Number of columns.
        wanted: The user's ``header`` option: a line number, "no" or "auto".
        path: File name for error messages.

    Raises:
        ConfigError: If the requested line is not among ``lines``.
        DataError: If the header cannot be identified unambiguously.
    """
    top = _TopRows(cells, lines, width, path)
    if wanted == "no":
        return TableHeader(top.start, [])
    return top.header() if wanted == AUTO else top.header_at(int(wanted))


class _TopRows:
    """A header detector that compares the first rows of a table with the column types of the rows below them."""

    def __init__(self, cells: Sequence[list[str]], lines: Sequence[int], width: int, path: str) -> None:
        self.cells = cells
        self.lines = lines
        self.width = width
        self.path = path
        full = [k for k, row in enumerate(cells) if self._is_full(row)]
        self.start = full[0] if full else 0  # earlier rows are titles
        self.later = [fit(cells[k], width) for k in full[min(5, len(full) // 2) :]]
        self.kinds = [kind_of_cells(row[column] for row in self.later) for column in range(width)]

    def header(self) -> TableHeader:
        if len(self.cells) == 1 and self.kinds.count("number") * 2 > self.width:
            return TableHeader(0, [])
        if not {"number", "date"} & set(self.kinds):
            return self._above_text()
        if self._count_words(self.start)[0] and self._may_name(self.start):
            return self._above_values()
        names = self._numbers_as_names()
        return TableHeader(self.start + bool(names), names)

    def header_at(self, line: int) -> TableHeader:
        """Return the header at the given line of the file."""
        if line not in self.lines:
            raise ConfigError(
                f"header={line} is invalid. That line of {self.path} is blank, does not exist, or is too far down to "
                "be a header. Use the line number of the column names, counting from 1."
            )
        at = self.lines.index(line)
        return TableHeader(self._after_units(at + 1) if at + 1 < len(self.cells) else at + 1, self._names(at))

    def _is_full(self, row: list[str]) -> bool:
        """Return True if the row has too many cells to be a title."""
        return len(trimmed(row)) > max(1, self.width // 2) or (self.width <= 2 and len(row) >= self.width)

    def _names(self, k: int) -> list[str]:
        """Return the cells of row ``k`` as column names.

        R omits the name of the first column, so an empty name is prepended if the row is one cell short.
        """
        row = self.cells[k]
        is_short = len(row) == self.width - 1 > 1 and self.kinds[-1]
        return [unicodedata.normalize("NFC", cell) for cell in fit(["", *row] if is_short else row, self.width)]

    def _above_text(self) -> TableHeader:
        """Find the header of a table that has no number or date columns.

        The first row after any titles is taken as the header, unless it contains only numbers.
        """
        has_names = not all(map(is_number, self.cells[self.start]))
        return TableHeader(self.start + has_names, self._names(self.start) if has_names else [])

    # -- words above numbers or dates

    def _count_words(self, k: int) -> tuple[int, int]:
        """Return how many of row ``k``'s cells in number or date columns are words, and how many hold other values."""
        typed = [cell for cell, kind in zip(self.cells[k], self.kinds) if kind in ("number", "date") and cell]
        words = sum(map(is_word, typed))
        return words, len(typed) - words

    def _may_name(self, k: int) -> bool:
        """Return True if row ``k``, which has words in number or date columns, is a header rather than a bad record.

        Any numbers in the row must be plausible column names: they must be distinct, and either integers or much larger
        than the values below them. If they are not, but the row has a word in a date column, the row is ambiguous and
        DataError is raised.
        """
        row = self.cells[k]
        beside = [
            column for column, kind in enumerate(self.kinds[: len(row)]) if kind == "number" and is_number(row[column])
        ]
        if len({row[column] for column in beside}) == len(beside):
            if all(row[column].isdecimal() or self._is_beyond(column) for column in beside):
                return True
        if any(kind == "date" and is_word(cell) and not has_digit(cell) for cell, kind in zip(row, self.kinds)):
            raise self._ambiguous_header_error()
        return False

    def _is_beyond(self, column: int) -> bool:
        """Return True if the number at the top of the column is much larger than the values below it.

        Such a number is probably a column name, for example a sensor ID that is written as 773,869.
        """
        first, *values = (
            abs(rough_value(row[column], grouped=True))
            for row in [self.cells[self.start], *self.later]
            if is_number(row[column])
        )
        return first > 3 * max(values, default=0) + 3

    def _above_values(self) -> TableHeader:
        end = max(self.start + 1, self._after_units(self.start))
        # skip long titles
        candidates = [k for k in range(self.start, end) if len(trimmed(self.cells[k])) <= self.width]
        candidates = candidates or [*range(self.start, end)]
        most = max(sum(map(bool, self.cells[k])) for k in candidates)
        whole = [k for k in candidates if len(set(trimmed(self.cells[k]))) == len(trimmed(self.cells[k])) == most]
        if self.width == 1:
            whole = whole[-1:]  # earlier rows are titles
        if len(candidates) > 1 and len(whole) != 1:
            lines = [self.lines[k] for k in (whole if len(whole) > 1 else candidates)]
            raise DataError(
                f"{self.path}, lines {lines[0]} and {lines[1]} could both be the header. Set "
                + " or ".join(f"header={line}" for line in lines[:4])
                + "."
            )
        return TableHeader(end, self._names(whole[0] if whole else self.start))

    def _after_units(self, k: int) -> int:
        """Return the index of the first data row at or after row ``k``, skipping text-only rows such as units.

        A row with a single malformed value, such as "12x", still counts as a data row.
        """
        while k + 1 < len(self.cells):
            words, fitting = self._count_words(k)
            if not words or fitting or (k != self.start and words == 1 and any(map(has_digit, self.cells[k]))):
                break
            k += 1
        return k

    # -- numbers above numbers

    def _numbers_as_names(self) -> list[str]:
        """Return the first row if its numbers are column names, such as the 0, 1, 2 that pandas writes.

        Returns an empty list if the row is data, and raises DataError if it could be either a header or data.
        """
        first, *rest = [fit(row, self.width) for row in self.cells[self.start :] if len(trimmed(row)) <= self.width]
        columns = [[row[k] for row in rest] for k in range(self.width)]
        kinds = list(map(kind_of_cells, columns))
        as_pandas = [str(k) for k in range(self.width)]  # pandas' default column names
        index = next((k for k, column in enumerate(columns) if _breaks_count(first[k], column)), None)
        if index is not None and first != as_pandas and all(map(str.isdecimal, filter(None, first))):
            others = first[:index] + first[index + 1 :]
            if first[index] or not (_are_consecutive(others) or others == ["0"]):
                raise self._ambiguous_header_error()
            return first
        above = [cell for cell, kind in zip(first, kinds) if kind == "number"]
        if "date" in kinds or not above or not all(map(str.isdecimal, above)) or len(set(above)) < len(above):
            return []
        if len(above) < self.width:
            named = _beside_words(first, columns, kinds, above)
        else:
            named = len(rest) >= 3 and _above_numbers(first, columns)
        if named is None:
            raise self._ambiguous_header_error()
        return first if named else []

    def _ambiguous_header_error(self) -> DataError:
        line = self.lines[self.start]
        row = ", ".join(self.cells[self.start])
        return DataError(
            f"{self.path}, line {line} ({shortened(row)}) could be a header or data. Set header={line} or header=no."
        )


def _beside_words(first: list[str], columns: list[list[str]], kinds: list[str], above: list[str]) -> bool | None:
    """Return whether a first row that contains both words and numbers is a header, or None if it is ambiguous."""
    if any(cell and cell in column for cell, column, kind in zip(first, columns, kinds) if kind == "text"):
        return False  # a word that recurs in its column is a value, such as a label
    return True if _are_consecutive(above) else None


def _are_consecutive(cells: list[str]) -> bool:
    """Return True if the cells are consecutive integers, such as years used as column names."""
    return (
        len(cells) > 1
        and all(map(str.isdecimal, cells))
        and {rough_int(b) - rough_int(a) for a, b in pairwise(cells)} == {1}
    )


def _breaks_count(cell: str, column: list[str]) -> bool:
    """Return True if ``column`` is an evenly spaced integer index, and the ``cell`` above it does not belong to it."""
    if len(column) < 5 or not all(map(str.isdecimal, column)):
        return False
    steps = {rough_int(b) - rough_int(a) for a, b in pairwise(column)}
    if len(steps) > 1 or steps == {0}:
        return False
    return (
        not cell.isdecimal() or not 0 < (rough_int(column[0]) - rough_int(cell)) / steps.pop() < 10
    )  # allow for a few skipped rows


def _above_numbers(first: list[str], columns: list[list[str]]) -> bool | None:
    """Check whether the first row of an all-numeric table, which holds only integers, is a header.

    Returns True if the row is 0, 1, 2 and so on, as pandas writes it. Returns None (ambiguous) if every cell is much
    larger than the fractional values below it, and False otherwise.
    """
    if len(first) > 2 and first == [str(k) for k in range(len(first))]:
        return True
    for cell, column in zip(first, columns):
        values = [value for value in column if value not in MISSING]
        broken = [value for value in values if re.search(r"[.,]\d", value)]
        if len(broken) < MOSTLY * len(values) or not broken:
            return False
        most = max(abs(rough_value(value)) for value in values if is_number(value))
        if rough_int(cell) <= 3 * most + 3:
            return False
    return None
