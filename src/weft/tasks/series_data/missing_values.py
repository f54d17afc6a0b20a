"""Values of a series that are missing: which ones are, where a number stands for them, and what becomes of them."""

from __future__ import annotations

import re
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from weft.data.tables.cells import PLAIN
from weft.data.tables.encodings import AUTO
from weft.errors import DataError, UnknownName

Values = npt.NDArray[np.float64]
#: Named as in pandas.
Missing = Literal["refuse", "ffill", "interpolate", "drop"]
WAYS = "missing=ffill (the last one again), interpolate or drop"
#: What loggers and models write for a missing value: -99, 999.9, -9999, -888.8; the ends of whole numbers; 1e20 and beyond.
MADE_UP = re.compile(
    r"-?([789])\1*(\.\1+)?|-32768|-?32767|65535|-?2\.14748\de\+09|-?1e\+(20|3\d)|9\.96921e\+36|-?3\.40282\de\+38|-?1\.79769\de\+308"
)
FAR = 2.5  # times the largest of the others: 999 for a direction of up to 360 degrees
FAR_BELOW = 1.5  # times the lowest: -99.9 where it is cold


def check_missing(missing: str) -> None:
    if missing not in get_args(Missing):
        raise UnknownName.of("way to treat missing values:", missing, get_args(Missing))


def fill(values: Values, missing: Missing) -> Values:
    """``values`` without NaN. What has no value before it, or for ``interpolate`` none after it, is left out."""
    known = np.flatnonzero(~np.isnan(values))
    if missing == "drop" or len(known) in (0, len(values)):
        return values[known]
    if missing == "interpolate":
        return np.interp(np.arange(known[0], known[-1] + 1), known, values[known])
    latest = np.searchsorted(known, np.arange(known[0], len(values)), side="right") - 1
    return values[known[latest]]


# -- what stands for them


class Stated:
    """Cells that the user says to be missing, parted by commas: "n.a.,-999". With decimal commas -999,9 is one."""

    def __init__(self, na_values: str, decimal: str) -> None:
        parts = [] if na_values in (AUTO, "no") else re.split(r",(?!\d)" if decimal == "," else ",", na_values)
        self.cells = [part.strip() for part in parts if part.strip()]
        self.numbers = [float(cell.replace(",", ".")) for cell in self.cells if PLAIN.fullmatch(cell)]

    def left_out(self, texts: Any) -> Any:
        """A column of text without them."""
        import pyarrow as pa
        from pyarrow import compute as pc

        if not self.cells:
            return texts
        return pc.if_else(pc.is_in(pc.ascii_trim_whitespace(texts), pa.array(self.cells)), None, texts)

    def as_nan(self, values: Values) -> Values:
        """-999.90 is -999.9."""
        for number in self.numbers:
            values = np.where(np.isclose(values, number, rtol=1e-6, atol=0), np.nan, values)
        return values


def check_none_made_up(values: Values, missing: Missing, where: str) -> None:
    """DataError if a number as -999.9 stands so far from all others that it was hardly measured."""
    distinct, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    low, high = 0, len(distinct)
    while low < high and _is_made_up(distinct[low]):
        low += 1
    while low < high and _is_made_up(distinct[high - 1]):
        high -= 1
    others = distinct[low:high]
    ends = [*range(low), *range(high, len(distinct))]
    far = [k for k in ends if len(others) and _is_far(float(distinct[k]), int(counts[k]), others)]
    if not far:
        return
    names, num = [f"{distinct[k]:.7g}" for k in far], int(counts[far].sum())
    raise DataError(
        f"{where} holds {' and '.join(names)} ({num} time{'s' * (num > 1)}), and all else is from {others[0]:.4g} to {others[-1]:.4g}. If that means a missing value, say "
        f"na_values={','.join(names)}{f' and {WAYS}' if missing == 'refuse' else ''}; if it was measured, na_values=no."
    )


def _is_made_up(value: float) -> bool:
    text = f"{value:.7g}"
    return abs(value) == 99 or (bool(MADE_UP.fullmatch(text)) and sum(map(str.isdecimal, text)) > 2)


def _is_far(value: float, count: int, others: Values) -> bool:
    """Is it beyond all others, by much more than these are apart in their half? Once it may be by chance, and so may 99 be."""
    is_long, middle = abs(value) != 99, len(others) // 2
    if value > 0:
        largest = float(abs(others).max())
        may_be = is_long and len(others) > 2 and value > (FAR if count > 1 else 2 * FAR) * largest
        return may_be and bool(value - others[-1] > 3 * np.diff(others[middle:]).max())
    lowest = min(float(others[0]), 0)
    if count > 1 and lowest == 0:
        return True
    may_be = value < FAR_BELOW * lowest if count > 1 else is_long and len(others) > 2 and value < FAR * lowest
    return may_be and bool(others[0] - value > 3 * np.diff(others[: middle + 1]).max(initial=0))
