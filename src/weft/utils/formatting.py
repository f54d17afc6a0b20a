"""Sizes, durations and bandwidths with three significant digits and decimal units (1 MB = 1,000,000 bytes)."""

from __future__ import annotations

import math
from collections.abc import Sequence


def format_bytes(num_bytes: float) -> str:
    """Format a size: 25_400_000 -> "25.4 MB"."""
    value, unit = scale_to_unit(num_bytes, ["B", "kB", "MB", "GB", "TB", "PB"])
    return f"{value:g} {unit}"


def format_seconds(seconds: float) -> str:
    """Format a duration: 0.104 -> "104 ms", 12.34 -> "12.3 s", 125 -> "2 min 05 s", 3900 -> "1 h 05 min"."""
    if not math.isfinite(seconds):
        return "?"
    if seconds == 0:
        return "0 s"
    if seconds < 59.95:  # larger values would round to "60 s"
        value, unit = scale_to_unit(seconds * 1e6, ["us", "ms", "s"])
        return f"{value:g} {unit}"
    minutes, rest_s = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest_s:02d} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    if hours < 24:
        return f"{hours} h {minutes:02d} min"
    days, hours = divmod(round(seconds / 3600), 24)
    return f"{days} d {hours:02d} h"


def format_rate(bytes_per_s: float) -> str:
    """Format a bandwidth in bits per second: 11_900_000 -> "95.2 Mbit/s"."""
    if not math.isfinite(bytes_per_s):
        return "any"
    value, unit = scale_to_unit(8 * bytes_per_s, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"])
    return f"{value:g} {unit}"


def scale_to_unit(value: float, units: Sequence[str]) -> tuple[float, str]:
    """Return ``value`` scaled to a suitable unit and rounded to three significant digits, and that unit.

    Rounding comes first, so that 999,700 bytes become 1 MB rather than 1000 kB.
    """
    value = float(f"{value:.3g}")
    last = len(units) - 1
    for unit in units[:last]:
        if abs(value) < 1000:
            return value, unit
        value = float(f"{value / 1000:.3g}")
    return value, units[last]
