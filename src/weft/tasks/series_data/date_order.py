"""Detection of a table's row order from dates, years or indices, because many tables list the newest row first."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby, pairwise, product
from typing import Any, Literal

from weft.data.tables.cells import DATE, MOSTLY, is_number, rough_int, rough_value

COMPACT = re.compile(r"((?:19|20)\d\d)([01]\d)([0-3]\d)([0-2]\d)?")  # 20240131, or with an hour 2024013123
WEEKDAY = re.compile(r"^[^\W\d]+\.?, +")  # Sun, 04 Feb 2024
MONTH = re.compile(r"([^\W\d]{3,9})\.?[-/ ](\d{4}|\d\d)")  # Jan-24
MONTH_FIRST = re.compile(r"([^\W\d]{3,9})\.? (\d{1,2}),? (\d{4}.*)")  # Jan 05, 2024
DAY_FIRST = re.compile(r"(\d{1,2})\.?[- ]([^\W\d]{3,9})\.?[- ](\d{2,4}.*)")  # 5. Januar 2024
IN_YEAR = re.compile(r"(\d{1,2})[/.-](\d{4})")  # 07/2023, a month or week
QUARTER = re.compile(r"(?P<year>\d{4})[- ]?Q(?P<number>[1-4])|Q(?P<number2>[1-4])[-/ ]?(?P<year2>\d{4})")
WEEK = re.compile(r"\d{4}-?W\d\d")
SHORT_YEAR = re.compile(r"^(\d\d[-/.]\d{1,2}[-/.]\d{1,2})(?!\d)")  # 24-01-31
Order = Literal["ascending", "descending", "none"]
#: Interpretations of an ambiguous date, as (two-digit year comes first, day comes before month).
READINGS = ((False, True), (False, False), (True, False))
MAX_CLOCK_CHANGE_MINUTES = 120  # largest backward jump, in minutes, that is attributed to a clock change
MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]
#: Month prefixes in German, French, Spanish, Italian, Portuguese and Dutch that differ from English.
FOREIGN_MONTHS = {
    month: number
    for number, months in {
        1: "ene gen",
        2: "fev",
        3: "mrz mae mrt",
        4: "avr abr",
        5: "mai mag mei",
        6: "juin giu",
        7: "juil lug",
        8: "aou ago",
        9: "set",
        10: "okt ott out",
        12: "dez dic",
    }.items()
    for month in months.split()
}
MAX_BACKWARD = 0.2  # fraction of steps, or of the time span, that may go backward (clock changes, late records)
FEW = 10  # with fewer rows, a measurement may be monotonic by chance
YEARS = (1000, 2200)
UNIX = (10**9, 4 * 10**9)  # Unix times in seconds, from 2001 on


def date_order(cells: Sequence[str]) -> Order | None:
    """Return whether a column of dates is "ascending", "descending" or unsorted ("none").

    Returns None if the cells are not dates, or if all dates are equal. Ambiguous dates such as 01/02/2024 are tried
    both day-first and month-first, and the column counts as sorted if either interpretation is.
    """
    cells = list(map(_normalize_date, cells))
    dates = [cell for cell in cells if DATE.fullmatch(cell) and not re.match(r"\d+:", cell)]
    if len(dates) < MOSTLY * len(cells):
        return None
    readings = [[_key(cell, day_first) for cell in dates] for day_first in (True, False)]
    orders = [_order([key for key in keys if key]) for keys in readings if all(keys)]
    return next((order for order in ("ascending", "descending", "none") if order in orders), None)


def split_date_order(columns: Sequence[Sequence[str]]) -> Order | None:
    """Return the sort order of a table that stores the year, month and day in three separate columns.

    Returns None if no three of ``columns`` form a sorted sequence of dates.
    """
    numbers = [[rough_int(cell) for cell in cells] for cells in columns if all(map(str.isdecimal, cells))]
    years, months, days = (
        [some for some in numbers if some and low <= min(some) and max(some) <= high]
        for low, high in (YEARS, (1, 12), (1, 31))
    )
    for year, month, day in product(years, months, days):
        dates = [key for key, _ in groupby(zip(year, month, day))]
        if month is not day and len(dates) >= FEW and (order := _strict_order(dates)):
            return order
    return None


def time_order(cells: Sequence[str]) -> Order | None:
    """Return the sort order of a column of years, weeks (2024-W05), months (07/2023) or evenly spaced Unix times.

    A year may repeat over several rows. Returns None if the column holds other values or is not sorted.
    """
    if len(cells) < FEW:
        return None
    if all(map(WEEK.fullmatch, cells)) or all(map(IN_YEAR.fullmatch, cells)):
        return _strict_order([_parts(cell) for cell in cells])
    if not all(map(is_number, cells)):
        return None
    values = list(map(rough_value, cells))
    steps = Counter(b - a for a, b in pairwise(values))
    scale = next((scale for scale in (1, 1e3, 1e6, 1e9) if values[0] < UNIX[1] * scale), 1)
    if all(UNIX[0] <= value / scale < UNIX[1] for value in values):
        return _strict_order(values) if max(steps.values()) > len(cells) / 2 else None
    step = max(steps, key=lambda step: (step != 0, steps[step]))
    if step == 0 or not all(YEARS[0] <= value < YEARS[1] for value in values) or (steps[0] and not _is_regular(values)):
        return None
    jumps = [other for other in steps if other not in (0, step)]  # restarts at the first year of another series
    if any(jump * step > 0 or abs(jump) <= abs(step) for jump in jumps):
        return None
    if sum(steps[jump] for jump in jumps) > MAX_BACKWARD * len(cells):
        return None
    return "ascending" if step > 0 else "descending"


def _is_regular(years: Sequence[float]) -> bool:
    """Return True if every year is repeated over about the same number of consecutive rows.

    This distinguishes a column of years from a measurement that happens to have values in the same range.
    """
    rows = [len(list(same)) for _, same in groupby(years)][1:-1]
    return len(rows) > 2 and max(rows) - min(rows) <= 1 + max(rows) // 10


def jump_back(cells: Sequence[str], order: Order) -> tuple[str, str] | None:
    """Find a large jump against the sort order of a time column, which suggests that another series starts there.

    Returns the cells before and after the jump, or None if there is no such jump.
    """
    if _are_counted(cells):
        return _jump(cells, list(map(rough_value, cells)), order)
    dates = [cell for cell in cells if DATE.fullmatch(_normalize_date(cell))]
    jump = None
    for reading in READINGS:
        if moments := _moments(dates, reading):
            jump = _jump(dates, moments, order, least=MAX_CLOCK_CHANGE_MINUTES)
            if not jump:
                return None
    return jump


def time_parser(cells: Sequence[str], order: Order) -> Callable[[str], float | None] | None:
    """Infer the time format of a column, and return a function that parses one cell.

    The function converts a date to minutes and a numeric time, such as a year, to its value. For a cell that it cannot
    parse, it returns None.

    Args:
        cells: A sample of the column.
        order: The column's sort order, which is used to resolve ambiguous dates such as 01/02/2024.

    Returns:
        The function, or None if no format fits the sample.
    """
    if _are_counted(cells):
        return lambda cell: rough_value(cell) if is_number(cell) else None
    dates = [cell for cell in cells if DATE.fullmatch(_normalize_date(cell))]
    for reading in READINGS:
        moments = _moments(dates, reading)
        if moments and not _jump(dates, moments, order, least=MAX_CLOCK_CHANGE_MINUTES):
            return partial(_moment, reading=reading)
    return None


def _are_counted(cells: Sequence[str]) -> bool:
    """Return True if the times are plain numbers, such as years or Unix times, and not dates such as 20240131."""
    return all(map(is_number, cells)) and not all(map(COMPACT.fullmatch, cells))


def _moments(dates: Sequence[str], reading: tuple[bool, bool]) -> list[float]:
    """Convert dates to minutes since year 0, or return an empty list if any of them cannot be parsed.

    ``reading`` is an entry of ``READINGS``, which specifies the order of the year, month and day.
    """
    moments = [_moment(cell, reading) for cell in dates]
    return [moment for moment in moments if moment is not None] if None not in moments else []


def _moment(cell: str, reading: tuple[bool, bool]) -> float | None:
    year_first, day_first = reading
    cell = _normalize_date(cell)
    if not DATE.fullmatch(cell):
        return None
    key = _key(SHORT_YEAR.sub(r"20\1", cell) if year_first else cell, day_first)
    return _minutes(key) if key else None


def _jump(cells: Sequence[str], moments: list[float], order: Order, least: float = 0) -> tuple[str, str] | None:
    if len(moments) < FEW:
        return None
    most = max(MAX_BACKWARD * (max(moments) - min(moments)), least)
    sign = 1 if order == "ascending" else -1
    return next(((cells[k], cells[k + 1]) for k, (a, b) in enumerate(pairwise(moments)) if (a - b) * sign > most), None)


def row_order(cells: Sequence[str]) -> Order | None:
    """Return the sort order of a column that looks like a row index or an ID.

    Returns None unless the column is strictly monotonic. Unevenly spaced fractional numbers also give None, because
    they are probably measurements.
    """
    if len(cells) < FEW:
        return None
    if not all(map(is_number, cells)):
        return _strict_order([_parts(cell) for cell in cells])
    values = list(map(rough_value, cells))
    steps = [b - a for a, b in pairwise(values)]
    is_even = max(steps) - min(steps) < 1e-3 * abs(steps[0])
    return _strict_order(values) if is_even or all(map(float.is_integer, values)) else None


def never_rises(cells: Sequence[str]) -> bool:
    keys: list[Any] = list(map(rough_value if all(map(is_number, cells)) else _parts, cells))
    return all(a >= b for a, b in pairwise(keys))


def _strict_order(keys: Sequence[Any]) -> Order | None:
    if all(a < b for a, b in pairwise(keys)):
        return "ascending"
    return "descending" if all(a > b for a, b in pairwise(keys)) else None


def _parts(cell: str) -> list[tuple[int, str]]:
    """Return a natural sort key, so that A9 sorts before A10 and 12/2022 before 01/2023."""
    if match := IN_YEAR.fullmatch(cell):
        return [(int(match[2]), ""), (int(match[1]), "")]
    return [(rough_int(part), "") if part.isdecimal() else (-1, part) for part in re.findall(r"\d+|\D+", cell)]


def _normalize_date(cell: str) -> str:
    """Normalize a date such as "20240131" or "Jan 05, 2024" to a format that ``DATE`` matches."""
    if match := COMPACT.fullmatch(cell):
        return "-".join(match.groups()[:3]) + (f" {match[4]}:00" if match[4] else "")
    if match := QUARTER.fullmatch(cell):
        return f"{match['year'] or match['year2']}-{match['number'] or match['number2']}"
    cell = WEEKDAY.sub("", cell)
    if (match := MONTH.fullmatch(cell)) and (month := month_of(match[1])):
        return f"1 {month} {match[2]}"
    if (match := MONTH_FIRST.fullmatch(cell)) and (month := month_of(match[1])):
        return f"{match[2]} {month} {match[3]}"
    if (match := DAY_FIRST.fullmatch(cell)) and (month := month_of(match[2])):
        return f"{match[1]} {month} {match[3]}"
    return cell


def month_of(word: str) -> str:
    """Return the three-letter English abbreviation of a month name in any supported language, or "" for other words."""
    word = "".join(c for c in unicodedata.normalize("NFKD", word.lower()) if c.isalpha())
    number = FOREIGN_MONTHS.get(word[:4]) or FOREIGN_MONTHS.get(word[:3])
    return MONTHS[number - 1] if number else word[:3] if word[:3] in MONTHS else ""


def _minutes(key: tuple[float, ...]) -> float:
    """Convert a (year, month, day, ...) tuple to minutes since year 0. Two-digit years map to 1970-2069."""
    year, month, day, hour, minute, second = (*key, 0, 0, 0)[:6]
    year += 0 if year > 99 else 2000 if year < 70 else 1900
    # start the year in March, so leap days come last
    year, month = (year, month - 3) if month > 2 else (year - 1, month + 9)
    days = 365 * year + year // 4 - year // 100 + year // 400 + (153 * month + 2) // 5 + day
    return (days * 24 + hour) * 60 + minute + second / 60


def _order(keys: list[tuple[float, ...]]) -> Order | None:
    forward = sum(a < b for a, b in pairwise(keys))
    back = sum(a > b for a, b in pairwise(keys))
    if not forward + back:
        return None
    share = back / (forward + back)
    return "ascending" if share < MAX_BACKWARD else "descending" if share > 1 - MAX_BACKWARD else "none"


def _key(cell: str, day_first: bool) -> tuple[float, ...] | None:
    """Return a sort key (year, month, day, ...) for a date, or None if its month or day is out of range."""
    parts = re.findall(r"\d+|[^\W\d]+", cell.lower())
    months = [MONTHS.index(part[:3]) + 1 for part in parts if part[:3] in MONTHS]
    first, second, third, *rest = [rough_int(part) for part in parts if part.isdecimal()] + [0, 0, 0]
    if months:  # 31 Jan 2024
        year, month, day, rest = second, months[0], first, [third, *rest]
    elif len(parts[0]) == 4:
        year, month, day = first, second, third
    else:
        year, month, day = (third, second, first) if day_first else (third, first, second)
    if not (0 <= month <= 12 and 0 <= day <= 31):
        return None
    noon = 12 * ("pm" in parts) - 12 * (rest[:1] == [12] and ("am" in parts or "pm" in parts))
    return (year, month, day, *([rest[0] + noon, *rest[1:]] if rest else []))
