"""Counts and lists of names in messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, as in "1 worker" and "2 workers"."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def abbreviate_names(names: Sequence[str], most: int = 3) -> str:
    shown = ", ".join(names[:most])
    if len(names) > most:
        return f"{shown} and {len(names) - most} more"
    return shown


def format_ranges(numbers: Iterable[int]) -> str:
    """Format numbers compactly: [1, 2, 3, 5] -> "1-3, 5"."""
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ", ".join(f"{first}" if first == last else f"{first}-{last}" for first, last in ranges)


def summarize_names(names: Iterable[str]) -> str:
    """Join module names and collapse their indices, as in "blocks.*.up, blocks.*.down"."""
    return ", ".join(dict.fromkeys(re.sub(r"^\d+(?=\.)|(?<=\.)\d+(?=\.|$)", "*", name) for name in names))
