"""Merges the lines that many workers print at about the same time, and recognizes repeated Python warnings."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from weft.report.formatting import count_members
from weft.report.intervals import MANY_WORKERS

QUIET_S = 0.5
MAX_WAIT_S = 3.0
MAX_HELD = 100_000
MAX_VARIANTS = 4  # more lines than this that differ only in their numbers are shown as one
NUMBER = re.compile(r" *(?:0x[0-9a-f]+|-?\d[\d.]*(?:e[-+]?\d+)?)")
WARNING_START = re.compile(r".+?\.py:\d+: (\w*Warning: .*)")
MAX_WARNING_LINES = 20
KEPT_WARNINGS = 1000


class RepeatedWarnings:
    """A filter for the Python warnings that some process of the run has already printed.

    Python prints the location and the message, which may have several lines, and then an indented line of source code.
    """

    def __init__(self) -> None:
        self._seen: dict[str, list[str]] = {}  # the further lines of each message, by its first line
        self._open: dict[int, tuple[list[str], bool]] = {}  # each process's current warning, and whether it repeats

    def is_repeat(self, member: int, line: str) -> bool:
        """Return True if ``line`` belongs to a repeated warning. Pass every line of a process, in order."""
        if start := WARNING_START.match(line):
            if len(self._seen) >= KEPT_WARNINGS:
                self._seen.clear()
            repeats = start[1] in self._seen
            self._open[member] = (self._seen.setdefault(start[1], []), repeats)
            return repeats
        if member not in self._open:
            return False

        further, repeats = self._open.pop(member)
        is_source = line.startswith("  ")
        if is_source:
            return repeats
        if not repeats and len(further) < MAX_WARNING_LINES:
            further.append(line)
        if line not in further:
            return False
        self._open[member] = (further, repeats)
        return repeats


class MergedLine(NamedTuple):
    text: str
    members: list[int]
    is_exact: bool = True  # False if the members other than the first printed other numbers

    @property
    def senders(self) -> str:
        workers = count_members("worker", self.members)
        return workers if self.is_exact else f"{workers}, numbers vary"


class RepeatedLines:
    """Holds lines until the workers pause, and then returns each one once, in the order of first appearance."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._clear()

    def _clear(self) -> None:
        self._groups: dict[tuple[str, int], dict[str, list[int]]] = {}  # the senders of each variant of a line
        self._counts = Counter[tuple[str, int]]()
        self._held = 0
        self._first_s = self._last_s = math.inf

    def add(self, member: int, line: str) -> None:
        # A worker's n-th line of some form is merged with the n-th one of the others, and never with its own.
        form = NUMBER.sub("0", line)
        self._counts[form, member] += 1
        variants = self._groups.setdefault((form, self._counts[form, member]), {})
        variants.setdefault(line, []).append(member)
        self._held += 1
        self._last_s = self._clock()
        self._first_s = min(self._first_s, self._last_s)

    @property
    def is_due(self) -> bool:
        return self._held >= MAX_HELD or self._clock() >= min(self._last_s + QUIET_S, self._first_s + MAX_WAIT_S)

    def take(self) -> list[MergedLine]:
        lines = []
        for variants in self._groups.values():
            if len(variants) > MAX_VARIANTS:
                everyone = [member for members in variants.values() for member in members]
                lines.append(MergedLine(next(iter(variants)), everyone, is_exact=False))
            else:
                lines += [MergedLine(text, members) for text, members in variants.items()]
        self._clear()
        return limit_senders(lines)


def limit_senders(lines: list[MergedLine]) -> list[MergedLine]:
    """Keep the lines that only one worker has printed for the first few workers, and count those of the others."""
    kept = []
    shown: set[int] = set()
    omitted = Counter[int]()
    for line in lines:
        member = line.members[0]
        if len(line.members) > 1:
            kept.append(line)
        elif member in shown or len(shown) < MANY_WORKERS:
            shown.add(member)
            kept.append(line)
        else:
            omitted[member] += 1
    if omitted:
        kept.append(MergedLine(f"... and {omitted.total():,} more, which the run folder has in full", list(omitted)))
    return kept
