"""Decimal separator detection and number parsing for text tables."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from weft.data.tables.cells import AMOUNTS, MISSING, is_number, plain_amount
from weft.errors import DataError

GROUPS = {".": ",'\u2019 \u00a0\u202f", ",": ".'\u2019 \u00a0\u202f"}  # thousands separators for each decimal separator

INDIAN = r"^[+-]?[0-9]{1,2}(,[0-9]{2})+,[0-9]{3}(\.[0-9]*)?$"  # 10,00,000.00
#: Matches everything in an amount except its unit.
BESIDE_UNIT = "[-+0-9.,'\u2019 \u00a0\u202f()]|[eE][-+]?[0-9]+$|(?i)inf(inity)?"


def find_decimal(
    cells: Sequence[list[str]], lines: Sequence[int], kinds: list[str], separator: str, path: str
) -> tuple[str, dict[int, str]]:
    """Detect the decimal separator of a table from a sample of its records.

    Args:
        cells: The sampled records, split into cells.
        lines: Line number of each record.
        kinds: Kind of each column, such as "number" or "text".
        separator: The column separator.
        path: File name for error messages.

    Returns:
        The decimal separator, and a dict that maps the index of each column with ambiguous numbers, such as 1,234, to
        an error message.
    """
    sure: dict[str, tuple[int, str]] = {}
    unclear: dict[int, tuple[str, int, str]] = {}
    for column, kind in enumerate(kinds):
        if kind != "number":
            continue
        whole: list[str] = []
        for line, c in zip(lines, cells):
            cell = plain_amount(c[column]).lstrip("+-") if column < len(c) else ""
            sign, doubt = _sign_of(cell)
            if sign and doubt:
                unclear.setdefault(column, (sign, line, cell))
            elif sign:
                sure.setdefault(sign, (line, cell))
            elif cell.isdecimal():
                whole.append(cell)
        if column in unclear and whole and all(len(cell) <= 3 for cell in whole) and _all_grouped(cells, column):
            mark, line, cell = unclear.pop(column)  # 992 next to 1.059 suggests a thousands separator
            sure.setdefault(_other(mark), (line, cell))
    if len(sure) == 2:
        (line, cell), (line2, cell2) = sure["."], sure[","]
        raise DataError(
            f"{path} has a decimal point on line {line} ({cell}) and a decimal comma on line {line2} ({cell2}). Set "
            "decimal='.' or decimal=','."
        )
    if sure:
        return next(iter(sure)), {}
    if separator == "," and len(kinds) > 1 and all(mark == "." for mark, _, _ in unclear.values()):
        return ".", {}
    return ".", {
        column: (
            f"{path}, line {line}: {cell} could mean {cell.replace(mark, '')} or {cell.replace(mark, '.', 1)}. Set "
            f"decimal='{_other(mark)}' or decimal='{mark}'."
        )
        for column, (mark, line, cell) in unclear.items()
    }


def _other(mark: str) -> str:
    return "," if mark == "." else "."


def _sign_of(cell: str) -> tuple[str, bool]:
    """Return the decimal separator that a cell suggests, and whether the cell is ambiguous, as 1,234 is."""
    marks = [c for c in cell if c in ".,"]
    if not marks or not is_number(cell):
        return "", False
    if len(set(marks)) == 2:
        return marks[-1], False
    if len(marks) > 1:
        return _other(marks[0]), False
    return marks[0], bool(re.fullmatch(r"[1-9]\d{0,2}[.,]\d{3}", cell))


def _all_grouped(cells: Sequence[list[str]], column: int) -> bool:
    marked = [plain_amount(c[column]) for c in cells if column < len(c) and set(c[column]) & set(".,")]
    return len(marked) >= 3 and all(re.fullmatch(r"[+-]?[1-9]\d{0,2}([.,]\d{3})+", cell) for cell in marked)


class NotNumber(ValueError):
    def __init__(self, row: int, value: str, count: int) -> None:
        super().__init__(value)
        self.row = row
        self.value = value
        self.count = count


def numbers(texts: Any, decimal: str) -> Any:
    """Convert Arrow strings to float64, with null for missing values.

    Raises NotNumber with the first invalid value and the number of invalid values.
    """
    import pyarrow as pa
    from pyarrow import compute as pc

    if decimal == ".":
        try:
            return pc.cast(texts, pa.float64())
        except pa.ArrowInvalid:
            pass
    trimmed = pc.replace_substring(pc.utf8_trim_whitespace(texts), "\u2212", "-")  # Unicode minus sign
    empty = pc.or_kleene(pc.is_null(trimmed), pc.is_in(trimmed, pa.array(MISSING)))
    groups = GROUPS[decimal]
    mark = re.escape(decimal)
    grouped = pc.match_substring_regex(trimmed, rf"^[+-]?[0-9]{{1,3}}([{groups}][0-9]{{3}})+({mark}[0-9]*)?$")
    bare = pc.if_else(grouped, pc.replace_substring_regex(trimmed, f"[{groups}]", ""), trimmed)
    good = pc.match_substring_regex(
        bare, rf"(?i)^[+-]?(([0-9]+({mark}[0-9]*)?|{mark}[0-9]+)(e[+-]?[0-9]+)?|inf|infinity)$"
    )
    bad = pc.invert(pc.or_(pc.fill_null(good, False), empty))
    if pc.any(bad).as_py():
        row = pc.index(bad, True).as_py()
        raise NotNumber(row, text_at(texts, row), pc.sum(bad).as_py())
    bare = pc.if_else(empty, pa.scalar(None, pa.string()), bare)
    return pc.cast(pc.replace_substring(bare, decimal, ".") if decimal != "." else bare, pa.float64())


class Amounts(NamedTuple):
    values: Any  # an Arrow float64 array
    units: dict[str, str]  # the first nonzero cell with each unit, such as %, € or "" for none


def amounts(texts: Any, decimal: str) -> Amounts:
    """Convert Arrow strings to float64, accepting financial notation as well as plain numbers.

    This covers currencies ("$ 12"), accounting negatives ("(12)" and "12-"), percentages ("12 %" is 0.12) and Indian
    digit grouping ("10,00,000"). The result also lists the units that were found.
    """
    from pyarrow import compute as pc

    try:
        values = numbers(texts, decimal)
        units = pc.if_else(pc.not_equal(values, 0), "", None)
    except NotNumber:
        plain = pc.replace_substring(pc.utf8_trim_whitespace(texts), "\u2212", "-")
        units = pc.replace_substring_regex(plain, BESIDE_UNIT, "")
        for pattern, replacement in AMOUNTS:
            plain = pc.replace_substring_regex(plain, pattern, replacement)
        if decimal == ".":
            plain = pc.if_else(pc.match_substring_regex(plain, INDIAN), pc.replace_substring(plain, ",", ""), plain)
        try:
            values = numbers(plain, decimal)
        except NotNumber as error:
            raise NotNumber(error.row, text_at(texts, error.row), error.count) from None
        values = pc.if_else(pc.equal(units, "%"), pc.divide(values, 100), values)
        units = pc.if_else(pc.not_equal(values, 0), units, None)
    return Amounts(
        values,
        {unit: text_at(texts, pc.index(units, unit).as_py()) for unit in pc.unique(units).drop_null().to_pylist()},
    )


def text_at(texts: Any, row: int) -> str:
    return texts[row].as_py() or ""
