"""Functions that read one column of a table as a time series, in chronological order."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, BinaryIO

import numpy as np

from weft.data.tables.column_types import line_of, records_in
from weft.data.tables.files import AUTO, CHUNK, lines_before, open_file, shortened
from weft.data.tables.foreign_tables import uncalculated
from weft.data.tables.layout import SAMPLE, TableFormat, TableOptions, open_table
from weft.data.tables.number_format import NotNumber, amounts, text_at
from weft.data.tables.records import RecordSpan, pieces, record_ends
from weft.errors import DataError
from weft.tasks.series_data.missing_values import (
    MISSING_OPTIONS,
    Missing,
    MissingMarkers,
    Values,
    check_no_sentinels,
    fill,
)
from weft.tasks.series_data.odd_cells import remedy_for
from weft.tasks.series_data.rows_in_time import TimeOrder

ROUNDED = 1e-3  # relative tolerance between a total and the sum of rounded values
EMPTY_LINE = re.compile(rb"(?<![^\n])([ \t]*)\r?\n")


def read_series(
    path: str,
    stated: TableOptions,
    choose: Callable[[TableFormat], int],
    missing: Missing = "refuse",
    na_values: str = AUTO,
) -> list[Values]:
    """Read a column in chronological order, as a list of segments that are split at gaps in time.

    Args:
        path: The table file. If it has a single column, an empty line is a missing value.
        stated: Options that override the detected layout.
        choose: Function that receives the table's layout and returns the index of the column to read.
        missing: How to handle missing values.
        na_values: Comma-separated markers for missing values, "auto" or "no".

    Raises:
        DataError: If a value is not a finite number, or is missing when ``missing="refuse"``.
    """
    with open_file(path) as file:
        content, text, table = open_table(file, path, stated)
        at = choose(table)
        if why := table.doubts.get(table.columns[at]):
            raise DataError(why)
        text.seek(table.begin)
        ends = record_ends(text, quoted=True, base=table.begin, path=path, end=table.end)
        parts = list(pieces(ends, table.begin, CHUNK, None, path))
        column = _Column(table, at, text, missing, na_values)
        if content.packed == "spreadsheet":
            column.why_empty = partial(uncalculated, file)
        values = np.concatenate([np.empty(0), *map(column.read, parts)])
        rows = TimeOrder(parts, table, at, text) if parts else None
    if na_values == AUTO:
        check_no_sentinels(values, missing, f"{path}, {column.label}")
    if stated.footer == AUTO:
        _check_no_total(values, path)
    if rows is None:
        return [values]
    gaps = rows.gaps if missing != "drop" else []  # missing=drop joins the segments
    stretches = np.split(values, gaps)
    if rows.newest_first:
        stretches = [stretch[::-1] for stretch in reversed(stretches)]
    return [fill(stretch, missing) for stretch in stretches]


class _Column:
    """A reader for the values of one column, one part at a time."""

    def __init__(self, table: TableFormat, at: int, file: BinaryIO, missing: Missing, na_values: str) -> None:
        self.table, self.file, self.missing = table, file, missing
        self.at, self.numbered, self.key = at, table.by_position(), str(at)
        self.stated = MissingMarkers(na_values, table.decimal)
        self.label = f"column {table.columns[at]!r}" if table.has_header and table.columns[at] else f"column {at}"
        self.units: dict[str, str] = {}
        self.why_empty: Callable[[], str] = str

    def read(self, part: RecordSpan) -> Values:
        """Return the values in ``part``, with NaN for missing values."""
        data = part.read(self.file)
        if len(self.table.columns) == 1:
            part = part._replace(lines=part.lines + sum(not line[1] for line in EMPTY_LINE.finditer(data)))
            data = EMPTY_LINE.sub(b'""\n', data)
        texts = records_in(data, part, self.numbered, self.file, self.key)[self.key]
        try:
            found = amounts(self.stated.left_out(texts), self.table.decimal)
        except NotNumber as error:
            raise self._error(texts, error.row, data, part, is_missing=False) from None
        values = self.stated.as_nan(found.values.to_numpy(zero_copy_only=False))
        wrong = np.flatnonzero(~np.isfinite(values) if self.missing == "refuse" else np.isinf(values))
        if len(wrong):
            raise self._error(texts, int(wrong[0]), data, part, is_missing=bool(np.isnan(values[wrong[0]])))
        self._check_units(found.units)
        return values

    def _check_units(self, units: Mapping[str, str]) -> None:
        """Raise DataError if the column mixes units, such as dollars and euros.

        Plain numbers may be mixed with amounts in one currency, but not with percentages.
        """
        self.units = {**units, **self.units}
        named = [unit for unit in self.units if unit]
        if len(named) > 1 or ("%" in named and "" in self.units):
            one, other = list(self.units.values())[:2]
            raise DataError(
                f"{self.table.path}, {self.label} contains both {shortened(one)!r} and {shortened(other)!r}. Write "
                "all its values in the same unit."
            )

    def _error(self, texts: Any, row: int, data: bytes, part: RecordSpan, *, is_missing: bool) -> DataError:
        value, first = text_at(texts, row), lines_before(self.file, part.begin)
        what = f"contains {shortened(value)!r}" if value.strip() else "is empty"
        if is_missing and not value.strip() and (why := self.why_empty()):
            remedy = why
        elif is_missing:
            remedy = f"Fill in a finite number, or set {MISSING_OPTIONS}"
        else:
            some = [text_at(texts, k).strip() for k in range(0, len(texts), 1 + len(texts) // SAMPLE)]
            is_only = len(self.table.columns) == 1
            remedy = remedy_for(value, self.missing, self.table.columns[self.at], some, is_only_column=is_only)
        line = first + line_of(data, self.numbered, self.key, value)
        return DataError(f"{self.table.path}, line {line}, {self.label} {what}. {remedy}.")


def _check_no_total(values: Values, path: str) -> None:
    """Raise DataError if the last value looks like an unlabeled row of totals.

    The comparison is approximate, because the values may have been rounded.
    """
    before = values[:-1][~np.isnan(values[:-1])]
    if len(before) < 3:
        return
    with np.errstate(over="ignore", invalid="ignore"):  # on overflow, the sum is inf or NaN and matches no value
        last, total, highest = float(values[-1]), float(before.sum()), float(abs(before).max())
    if abs(last - total) <= ROUNDED * abs(last) and abs(last) / 2 > highest:
        raise DataError(
            f"{path}: the last value ({last:g}) is the sum of all earlier values, so it may be a total. Set footer=1 "
            "to skip its row, or footer=0 to keep it."
        )
