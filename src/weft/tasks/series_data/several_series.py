"""Detection of tables that mix several series, such as one per city, and must not be read as a single series."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from unicodedata import normalize

from weft.data.tables.cells import MOSTLY, kind_of_cells
from weft.tasks.series_data.date_order import FEW, month_of

#: Words that subdivide a date or a year, and so are part of the time rather than the name of a series.
TIME_WORD = re.compile(
    r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec|mon|tue|wed|thu|fri|sat|sun)[^\W\d]*\.?"
    r"|[ap]\.?m\.?|[QHWM]\d\d?|(day|week|month|quarter|period|shift|hour) ?\d*|\d\d? ?h(\d\d)?"
    r"|night|morning|noon|afternoon|evening|spring|summer|autumn|fall|winter",
    re.IGNORECASE,
)
TIDE = re.compile(r"h|l|high|low|h[wt]|l[wt]", re.IGNORECASE)
#: Weekday prefixes in English, German, French, Spanish, Italian, Portuguese and Dutch.
DAYS = {
    *[
        "mo",
        "tu",
        "we",
        "th",
        "fr",
        "sa",
        "su",
        "di",
        "mi",
        "do",
        "so",
        "lu",
        "ma",
        "me",
        "je",
        "ve",
        "ju",
        "vi",
        "gi",
        "se",
        "te",
        "qu",
        "zo",
        "wo",
        "vr",
        "za",
    ]
}
#: A full date, such as 2024-01-31, 31 Jan 2024 or 20240131.
DAY = re.compile(r"\w+([-/. ])\w+\1\w+|\d{8}(?!\d)")
PARTS_OF_DAY = (24, 48, 96, 144, 288, 1440, 2400)  # intervals per day, from hours to minutes; 2400 is for HHMM
MIDNIGHT = re.compile(r"[^:]*|.*[T ]00:00(:00.*)?")


def series_key_column(times: Sequence[str], others: Mapping[str, Sequence[str]]) -> str | None:
    """Return the name of a column, such as a city or a sensor, that distinguishes rows with the same time.

    Such a column shows that the table holds several series. Returns None if there is no such column.

    Args:
        times: The cells of the time column.
        others: The cells of the other columns for the same rows, by column name.
    """
    kinds = {name: kind_of_cells(cells) for name, cells in others.items()}
    moments = list(zip(times, *(cells for name, cells in others.items() if kinds[name] == "date")))
    if len(times) < FEW or len(set(moments)) > len(times) / 1.5:
        return None
    words = {
        name: cells
        for name, cells in others.items()
        if kinds[name] == "text" and len(set(cells)) <= len(cells) / 2 and not all(map(TIME_WORD.fullmatch, cells))
    }
    if len(set(zip(moments, *words.values()))) > 0.95 * len(times):
        return max(words, key=lambda name: len(set(zip(moments, words[name]))))
    if not all(map(DAY.match, times)):  # a number next to a year may be the month
        return None
    spans = PARTS_OF_DAY if all(map(MIDNIGHT.fullmatch, times)) else (60,)
    return next(
        (name for name, cells in others.items() if kinds[name] == "number" and _are_ids(moments, cells, spans)), None
    )


def cycling_column(columns: Mapping[str, Sequence[str]]) -> str | None:
    """Return the name of a text column that cycles through a few values (A, B, A, B), or None if there is none.

    Such a column indicates that several series are interleaved.
    """
    return next((name for name, cells in columns.items() if _take_turns(cells)), None)


def _take_turns(cells: Sequence[str]) -> bool:
    words = dict.fromkeys(cells)
    num = len(words)
    if not 1 < num <= len(cells) / FEW or kind_of_cells(words) != "text":
        return False
    if all(map(TIME_WORD.fullmatch, words)) or all(map(TIDE.fullmatch, words)) or _name_months_or_days(words):
        return False
    rounds = [cells[k : k + num] for k in range(0, len(cells) - num + 1, num)]
    return sum(len(set(some)) == num for some in rounds) > 0.95 * len(rounds)


def _name_months_or_days(words: Collection[str]) -> bool:
    """Return True if the words are the names of the months or weekdays in a supported language."""
    begins = {"".join(c for c in normalize("NFKD", word.lower()) if c.isalpha())[:2] for word in words}
    return (len(words) == 12 and all(map(month_of, words))) or (len(words) in (5, 7) and begins <= DAYS)


def _are_ids(moments: Sequence[tuple[str, ...]], cells: Sequence[str], spans: Sequence[int]) -> bool:
    """Return True if the column ``cells`` appears to identify which series each row belongs to.

    This is the case if the same set of integers recurs at most timestamps. Integers that subdivide a day or an hour,
    such as the hours 0 to 23, are part of the time and are not IDs. ``spans`` lists the possible lengths of such a
    period, such as 24.
    """
    at_once = defaultdict[tuple[str, ...], list[str]](list)
    for moment, cell in zip(moments, cells):
        at_once[moment].append(cell)
    (usual, count), *_ = Counter(tuple(sorted(some)) for some in at_once.values()).most_common(1)
    if count < MOSTLY * len(at_once) or len(set(usual)) < len(usual) or not all(map(str.isdecimal, usual)):
        return False
    numbers = sorted(map(int, usual))
    return len(numbers) > 1 and numbers[-1] + numbers[1] - 2 * numbers[0] not in spans
