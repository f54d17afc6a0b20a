"""Detection of the chronological order of a table's rows, and of gaps in time, from its date or index columns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from typing import Any, BinaryIO

from weft.data.tables.cells import is_number, kind_of_cells
from weft.data.tables.column_types import records_in
from weft.data.tables.files import shortened
from weft.data.tables.layout import SAMPLE, TableFormat
from weft.data.tables.number_format import text_at
from weft.data.tables.records import RecordSpan
from weft.errors import DataError
from weft.tasks.series_data.date_order import (
    Order,
    date_order,
    jump_back,
    never_rises,
    row_order,
    split_date_order,
    time_order,
    time_parser,
)
from weft.tasks.series_data.several_series import cycling_column, series_key_column
from weft.tasks.series_data.time_gaps import find_gaps

MANY = 10_000  # leading records that are searched for repeated times
#: Column names that suggest a time or an ID, in several languages.
TIME_OR_ID = re.compile(
    r"time|date|stamp|year|yr|month|week|day|hour|minute|sec|quarter|period|season|epoch|unix"
    r"|id|index|idx|row|num|nr|no\b|#|seq|record|key|unnamed|^[tynik]$"
    r"|zeit|datum|jahr|monat|woche|tag|stunde|ann[eé]e|mois|jour|heure|a[nñ]o|fecha|mes|d[ií]a|hora"
    r"|anno|mese|giorno|jaar|maand|år|rok",
    re.IGNORECASE,
)


class TimeOrder:
    """The time order of a table's rows. Raises DataError if the rows are unordered or hold several series.

    Attributes:
        newest_first: Whether the rows are in reverse chronological order.
        gaps: Indices of the rows that follow a long gap in time.
    """

    def __init__(self, parts: Sequence[RecordSpan], table: TableFormat, at: int, file: BinaryIO) -> None:
        self.parts, self.table, self.file = parts, table, file
        self.numbered = table.by_position()
        self.records = records_in(parts[0].read(file), parts[0], self.numbered, file).slice(0, MANY)
        self.beside = [column for column in self.records.column_names if column != str(at)]
        self.cells = cache(lambda column: _cells(self.records[column]))
        self.texts = cache(self._texts)
        self.gaps: list[int] = []
        self.newest_first = self._is_newest_first()
        self._check_no_turns()

    def _is_newest_first(self) -> bool:
        """Return True if the rows are in reverse chronological order.

        The order is inferred from the first date column, or else from a sorted column such as a row index.
        """
        beside = {column: _first(self.records[column]) for column in self.beside}
        for column, cells in beside.items():
            if order := date_order(cells):
                if order == "none":
                    raise DataError(
                        f"{self.table.path}: the dates in column {self._name(column)!r} are not in order, but a "
                        "series must be chronological. Sort the rows by this column, or remove it."
                    )
                self._follow(column, order)
                return order == "descending"
        if order := split_date_order([_cells(self.records[column][:SAMPLE]) for column in self.beside]):
            return order == "descending"
        for order_of in (time_order, row_order):
            orders = {column: order_of(cells) for column, cells in beside.items()}
            for column, order in orders.items():
                if order and order_of is time_order:
                    self._follow(column, order)
            falling = [column for column, order in orders.items() if order == "descending"]
            if "ascending" in orders.values():  # any descending column is then a measurement
                return False
            if column := next((column for column in falling if never_rises(self._spread(column))), ""):
                self._check_tells_time(column, beside[column])
                return True
        return False

    def _follow(self, column: str, order: Order) -> None:
        """Use ``column`` as the time axis: check that it holds a single series, and find its gaps."""
        self._check_one_series(column, order)
        if clock := time_parser(self._spread(column), order):
            texts = self.texts(column)
            self.gaps = find_gaps(lambda row: clock(text_at(texts, row).strip()), len(texts))

    def _check_tells_time(self, column: str, cells: Sequence[str]) -> None:
        """Raise DataError if it is unclear whether a descending numeric column means that the newest row is first.

        The column could also be a countdown, so it is trusted only if it has no name or its name suggests a time or an
        ID.
        """
        name = self._name(column)
        if self.table.has_header and all(map(is_number, cells)) and not (name.isdecimal() or TIME_OR_ID.search(name)):
            raise DataError(
                f"{self.table.path}: column {name!r} decreases in every row, so the order of the rows is ambiguous. "
                "If the newest row is first, sort the rows from oldest to newest. If the column is a countdown, "
                "remove it."
            )

    def _check_one_series(self, column: str, order: Order) -> None:
        """Raise DataError if the times in ``column`` repeat or restart, which indicates several series."""
        others = {other: self.cells(other) for other in self.beside if other != column}
        times, name = self.cells(column), self._name(column)
        if other := series_key_column(times, others):
            raise DataError(
                f"{self.table.path} contains several series: the times in column {name!r} repeat for each value of "
                f"column {self._name(other)!r}. Keep the rows of one series, such as {shortened(others[other][0])!r}. "
                f"If {self._name(other)!r} holds the time of day, remove that column instead."
            )
        for some in ([time for time in times[:SAMPLE] if time], self._spread(column)):
            if jump := jump_back(some, order):
                raise DataError(
                    f"{self.table.path}: the times in column {name!r} jump back from {jump[0]} to {jump[1]}. If the "
                    "file contains several series, keep the rows of one. Otherwise, sort the rows or remove the "
                    "column."
                )

    def _check_no_turns(self) -> None:
        words = [column for column in self.beside if kind_of_cells(_first(self.records[column])) == "text"]
        if column := cycling_column({column: self.cells(column) for column in words}):
            one, other, *_ = dict.fromkeys(self.cells(column))
            raise DataError(
                f"{self.table.path} contains several series: column {self._name(column)!r} cycles through "
                f"{shortened(one)!r}, {shortened(other)!r} and so on. Keep the rows of one series. If the rows are a "
                "single series, remove that column."
            )

    def _name(self, column: str) -> str:
        return self.table.columns[int(column)]

    def _texts(self, column: str) -> Any:
        """Read a column from the entire file as Arrow strings."""
        import pyarrow as pa

        parts = (
            records_in(part.read(self.file), part, self.numbered, self.file, column)[column] for part in self.parts
        )
        return pa.chunked_array([chunk for part in parts for chunk in part.chunks], pa.string())

    def _spread(self, column: str) -> list[str]:
        """Return non-empty cells of a column, sampled evenly from the entire file rather than only its first rows."""
        texts = self.texts(column)
        return _filled(texts[:: 1 + len(texts) // (SAMPLE * len(self.parts))])


def _cells(column: Any) -> list[str]:
    return [(cell or "").strip() for cell in column.to_pylist()]


def _filled(column: Any) -> list[str]:
    return [cell for cell in _cells(column) if cell]


def _first(column: Any) -> list[str]:
    """Return the first non-empty cells of a column. If they are all equal, sample the whole column instead."""
    cells = _filled(column[:SAMPLE])
    return cells if len(set(cells)) > 1 else _filled(column[:: 1 + len(column) // SAMPLE])
