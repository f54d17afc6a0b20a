"""Classification of the cells of a text table as numbers, dates, text or missing values."""

from __future__ import annotations

import re
from collections.abc import Iterable

MOSTLY = 0.8  # fraction of a column's values that determines its kind

#: Markers for missing values. "-" is excluded because it means zero in accounting.
MISSING = [
    *("", "NA", "N/A", "n/a", "na", "#N/A", "#NA", "#N/A N/A", "NULL", "Null", "null", "None", "<NA>", "?"),
    *("NaN", "nan", "NAN", "-NaN", "-nan", "1.#IND", "-1.#IND", "1.#QNAN", "-1.#QNAN"),
]
PLAIN = re.compile(r"[+-]?(\d+([.,]\d*)?|[.,]\d+)([eE][+-]?\d+)?|[+-]?[iI]nf(inity)?")
GROUPED = re.compile(
    # Also matches Indian digit grouping (10,00,000.00).
    r"[+-]?(\d{1,3}([.,'\u2019 \u00a0\u202f])\d{3}(\2\d{3})*([.,]\d+)?|\d{1,2}(,\d\d)+,\d{3}(\.\d+)?)"
)
SPACE = "[ \u00a0\u202f]?"
MONEY = r"(?:(?:US|R|A|C|NZ|HK|S)?[$€£¥₹₩₽₺₴₫₦฿₪₱]|EUR|USD|GBP|CHF|JPY|CNY|INR|Rs\.?|zł|kr\.?)"
#: Substitutions, applied in order, that turn amounts into plain numbers. They are valid in both Python and Arrow.
AMOUNTS = (
    (rf"^([-+(]*){SPACE}{MONEY}{SPACE}", r"\1"),  # $ 12
    (rf"{SPACE}{MONEY}([-)]*)$", r"\1"),  # 12 €
    (rf"{SPACE}%([-)]*)$", r"\1"),
    (r"^\(([^()]+)\)$", r"-\1"),  # (12) is negative
    (rf"^([0-9].*[0-9]|[0-9]){SPACE}-$", r"-\1"),  # 12- is negative
)
DATE = re.compile(
    r"\d{4}[-/.]\d{1,2}([-/.]\d{1,2})?([T ]\d{1,2}:\d\d.*)?|\d{1,2}[-/.]\d{1,2}[-/.](\d{4}|\d\d)([T ,]+\d{1,2}:\d\d.*)?"
    r"|\d{1,2}:\d\d(:\d\d.*)?|\d{1,2}[ -][^\W\d]{3,9}\.?[ -]\d{2,4}.*"
)


def is_number(cell: str) -> bool:
    cell = plain_amount(cell)
    return bool(PLAIN.fullmatch(cell) or GROUPED.fullmatch(cell))


def plain_amount(cell: str) -> str:
    """Strip currency and percent signs from a number, and rewrite accounting negatives: "(12 €)" becomes "-12"."""
    if (cell[:1].isdecimal() and cell[-1:].isdecimal()) or not has_digit(cell):
        return cell
    for written, plain in AMOUNTS:
        cell = re.sub(written, plain, cell)
    return cell


def rough_value(number: str, *, grouped: bool = False) -> float:
    """Return the approximate value of a cell that ``is_number`` accepts.

    An ambiguous separator, as in 1.234, is read as a decimal separator unless ``grouped`` is True.
    """
    *groups, last = re.split(r"[., \u00a0\u202f'\u2019]", plain_amount(number))
    if grouped and re.fullmatch(r"[+-]?[1-9]\d{0,2}", "".join(groups)) and re.fullmatch(r"\d{3}", last):
        return float(groups[0] + last)
    return float("".join(groups) + "." + last if groups else last)


def rough_int(digits: str) -> int:
    """Parse the last 100 digits of a string as an integer.

    ``int`` rejects very long strings, and format detection does not need the exact value.
    """
    return int(digits[-100:])


def is_word(cell: str) -> bool:
    return cell not in MISSING and not is_number(cell) and not DATE.fullmatch(cell)


def has_digit(cell: str) -> bool:
    return any(map(str.isdigit, cell))


def kind_of_cells(cells: Iterable[str]) -> str:
    """Classify a column as "number", "date" or "text" from its non-missing cells. Return "" if it has none.

    A column counts as numbers or dates if at least the fraction ``MOSTLY`` of those cells are of that kind.
    """
    filled = [cell for cell in cells if cell not in MISSING]
    if not filled:
        return ""
    numbers = sum(map(is_number, filled))
    if numbers >= MOSTLY * len(filled):
        return "number"
    dates = sum(1 for cell in filled if DATE.fullmatch(cell))
    return "date" if dates >= MOSTLY * len(filled) else "text"


def trimmed(cells: list[str]) -> list[str]:
    """Drop trailing empty cells."""
    filled = max((k + 1 for k, cell in enumerate(cells) if cell), default=0)
    return cells[:filled]


def fit(cells: list[str], width: int) -> list[str]:
    """Return exactly ``width`` cells, by truncating the row or padding it with empty cells."""
    return (cells + [""] * width)[:width]
