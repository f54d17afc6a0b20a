"""Advice for the error that is raised when a time series contains a non-numeric cell."""

from __future__ import annotations

import re
from collections.abc import Sequence

from weft.data.tables.cells import has_digit, is_word, kind_of_cells
from weft.tasks.series_data.missing_values import MISSING_OPTIONS, Missing

DASHES = ("-", "--", "\u2013", "\u2014")
LONGEST = 20  # maximum length of a plausible missing-value marker
INFINITE = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)


def remedy_for(cell: str, missing: Missing, name: str, others: Sequence[str], *, is_only_column: bool) -> str:
    """Return advice on how to fix a non-numeric cell, without a final period.

    Args:
        cell: The invalid cell.
        missing: The user's strategy for missing values.
        name: Name of the cell's column.
        others: A sample of the cells in that column.
        is_only_column: Whether the table has no other column.
    """
    cell = cell.strip()
    if cell == name:
        return "The header is repeated there. Remove that line"
    if is_only_column and len(cell.split()) > 1 and not any(map(is_word, cell.split())):
        return "Replace it with a finite number, or set separator=space if the columns are separated by spaces"
    kind = kind_of_cells(others)
    if kind == "date":
        return "The column contains dates or times. Choose a numeric column, or save this one as numbers"
    if kind == "text" and not any(cell[:1].isdecimal() for cell in others):
        return "The column contains text. Choose a numeric column"
    if INFINITE.fullmatch(cell):
        return "Replace it with a finite number"
    if has_digit(cell) and not cell.startswith("#"):
        return "Save the column as plain numbers, without units or other text"
    also = f" and {MISSING_OPTIONS}" if missing == "refuse" else ""
    if cell in DASHES:
        return f"Write 0 if it means zero. If it marks a missing value, set na_values={cell}{also}"
    if len(cell) > LONGEST or "," in cell:
        return "Replace it with a finite number"
    return f"Replace it with a finite number. If it marks a missing value, set na_values={cell!r}{also}"
