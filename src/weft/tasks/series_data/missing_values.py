"""Detection and filling of missing values in a series, including sentinel values such as -999."""

from __future__ import annotations

import re
from typing import Any, Literal, get_args

import numpy as np
import numpy.typing as npt

from weft.data.tables.cells import PLAIN
from weft.data.tables.files import AUTO
from weft.errors import DataError, UnknownName

Values = npt.NDArray[np.float64]
#: The names follow pandas.
Missing = Literal["refuse", "ffill", "interpolate", "drop"]
MISSING_OPTIONS = "missing=ffill (repeat the last value), interpolate or drop"
#: Common sentinels for missing values: -99, 999.9, -9999, -888.8, the limits of numeric types, and 1e20 or larger.
SENTINEL = re.compile(
    r"-?([789])\1*(\.\1+)?|-32768|-?32767|65535|-?2\.14748\de\+09"
    r"|-?1e\+(20|3\d)|9\.96921e\+36|-?3\.40282\de\+38|-?1\.79769\de\+308"
)
FAR = 2.5  # minimum ratio of a sentinel to the largest real value, such as 999 among angles up to 360
FAR_BELOW = 1.5  # minimum ratio of a negative sentinel to the lowest real value, such as -99.9 among cold temperatures


def check_missing(missing: str) -> None:
    if missing not in get_args(Missing):
        raise UnknownName.of("missing-value strategy", missing, get_args(Missing))


def fill(values: Values, missing: Missing) -> Values:
    """Fill or drop the NaNs in ``values`` according to the ``missing`` strategy.

    Leading NaNs are always dropped. With ``"interpolate"``, trailing NaNs are dropped too.
    """
    known = np.flatnonzero(~np.isnan(values))
    if missing == "drop" or len(known) in (0, len(values)):
        return values[known]
    if missing == "interpolate":
        return np.interp(np.arange(known[0], known[-1] + 1), known, values[known])
    latest = np.searchsorted(known, np.arange(known[0], len(values)), side="right") - 1
    return values[known[latest]]


# -- markers for missing values


class MissingMarkers:
    """The values that the user declared as missing with ``na_values``, such as "n.a.,-999".

    Markers are separated by commas. In a table with decimal commas, "-999,9" is a single marker.
    """

    def __init__(self, na_values: str, decimal: str) -> None:
        parts = [] if na_values in (AUTO, "no") else re.split(r",(?!\d)" if decimal == "," else ",", na_values)
        self.cells = [part.strip() for part in parts if part.strip()]
        self.numbers = [float(cell.replace(",", ".")) for cell in self.cells if PLAIN.fullmatch(cell)]

    def left_out(self, texts: Any) -> Any:
        """Replace the markers in an Arrow string column with null."""
        import pyarrow as pa
        from pyarrow import compute as pc

        if not self.cells:
            return texts
        return pc.if_else(pc.is_in(pc.ascii_trim_whitespace(texts), pa.array(self.cells)), None, texts)

    def as_nan(self, values: Values) -> Values:
        """Replace the numeric markers with NaN, comparing by value so that -999.90 matches -999.9."""
        for number in self.numbers:
            values = np.where(np.isclose(values, number, rtol=1e-6, atol=0), np.nan, values)
        return values


def check_no_sentinels(values: Values, missing: Missing, where: str) -> None:
    """Raise DataError if ``values`` appears to use a placeholder such as -999.9 for missing data.

    A common placeholder is reported only if it is too far from the other values to be a real measurement.
    """
    distinct, counts = np.unique(values[np.isfinite(values)], return_counts=True)
    low, high = 0, len(distinct)
    while low < high and _is_sentinel(distinct[low]):
        low += 1
    while low < high and _is_sentinel(distinct[high - 1]):
        high -= 1
    others = distinct[low:high]
    ends = [*range(low), *range(high, len(distinct))]
    far = [k for k in ends if len(others) and _is_far(float(distinct[k]), int(counts[k]), others)]
    if not far:
        return
    names, num = [f"{distinct[k]:.7g}" for k in far], int(counts[far].sum())
    raise DataError(
        f"{where} contains {' and '.join(names)} ({num} time{'s' * (num > 1)}), but all other values are between "
        f"{others[0]:.4g} and {others[-1]:.4g}. If this marks missing values, set "
        f"na_values={','.join(names)}{f' and {MISSING_OPTIONS}' if missing == 'refuse' else ''}. If it is real data, "
        "set na_values=no."
    )


def _is_sentinel(value: float) -> bool:
    text = f"{value:.7g}"
    return abs(value) == 99 or (bool(SENTINEL.fullmatch(text)) and sum(map(str.isdecimal, text)) > 2)


def _is_far(value: float, count: int, others: Values) -> bool:
    """Return True if a suspected sentinel is too far from the rest of the data to be a real measurement.

    The test is stricter for a value that occurs only once, and for 99 and -99, because these are more often real.

    Args:
        value: The suspected sentinel.
        count: Number of times that it occurs.
        others: The other distinct values, in ascending order.
    """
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
