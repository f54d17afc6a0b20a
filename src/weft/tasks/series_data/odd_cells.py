"""Remedies to suggest for a non-numeric cell in a series."""

from __future__ import annotations

import re
from collections.abc import Sequence

from weft.data.tables.cells import has_digit, is_word, kind_of_cells
from weft.tasks.series_data.missing_values import WAYS, Missing

DASHES = ("-", "--", "\u2013", "\u2014")
LONGEST = 20  # maximum length of a plausible missing-value marker
INFINITE = re.compile(r"[+-]?inf(inity)?", re.IGNORECASE)


def cure_of(cell: str, missing: Missing, name: str, others: Sequence[str], *, is_only_column: bool) -> str:
    """Return the remedy, without a final period, for an error about ``cell``.

    ``name`` is the name of its column, and ``others`` is a sample of that column's cells.
    """
    cell = cell.strip()
    if cell == name:
        return "the names come again there; leave that line out"
    if is_only_column and len(cell.split()) > 1 and not any(map(is_word, cell.split())):
        return "give a finite number there, or say the option separator=space if spaces stand between columns"
    kind = kind_of_cells(others)
    if kind == "date":
        return "the column holds dates or times; choose one with numbers, or save it as numbers"
    if kind == "text" and not any(cell[:1].isdecimal() for cell in others):
        return "the column holds text; choose one with numbers"
    if INFINITE.fullmatch(cell):
        return "give a finite number there"
    if has_digit(cell) and not cell.startswith("#"):
        return "save the column as plain numbers, without anything beside them"
    also = f" and {WAYS}" if missing == "refuse" else ""
    if cell in DASHES:
        return f"write 0 if it is one, or for a missing value say na_values={cell}{also}"
    if len(cell) > LONGEST or "," in cell:
        return "give a finite number there"
    return f"give a finite number there, or for a missing value say na_values={cell!r}{also}"
