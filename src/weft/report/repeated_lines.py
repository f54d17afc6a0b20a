"""Drops output that another process has printed, and merges the lines that many workers print at once."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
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
KEPT_LINES = 100_000
MIN_REPORT = 40  # characters; a process may repeat a shorter line under another heading
TRACEBACK = "Traceback (most recent call last)"
MAX_PARAGRAPH = 200  # lines
COLOR = re.compile(r"\x1b\[[\d;]*m")
BAR_TIMING = re.compile(r" \[[\d:]+<[\d:?]+, +[^,\]]*(?:/s|s/\w+)")  # the part of tqdm's line that differs by chance


class RepeatedWarnings:
    """A filter for the Python warnings that some process of the run has already printed.

    Python prints the location and the message, which may have several lines, and then an indented line of source code.
    """

    def __init__(self) -> None:
        self._seen: dict[str, list[str]] = {}  # the further lines of each message, by its first line
        self._open: dict[int, tuple[list[str], bool]] = {}  # each process's current warning, and whether it repeats

    def continues(self, member: int, line: str) -> bool:
        """Return True if ``line``, which ``is_repeat`` has just seen, is a further line of a warning's message."""
        return member in self._open and not WARNING_START.match(line)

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


class Paragraph(NamedTuple):
    key: int  # a hash of its lines so far
    length: int
    hidden: list[str]  # its last lines, which another process has shown
    is_traceback: bool = False  # the next unindented line belongs to it too


NO_PARAGRAPH = Paragraph(key=0, length=0, hidden=[])


class RepeatedOutput:
    """A filter for the lines that another process of the run has already printed.

    A line that a worker prints n times is shown n times, however many others do the same. An indented or empty line
    continues a paragraph. If it differs there, the whole paragraph is shown, so that a traceback has no gaps.
    """

    def __init__(self) -> None:
        self._warnings = RepeatedWarnings()
        self._shown = Counter[int]()
        self._continued: set[int] = set()
        self._printed = defaultdict[int, Counter[int]](Counter)  # by each process
        self._paragraphs: dict[int, Paragraph] = {}

    def restart(self, member: int) -> None:
        """Count the further output of ``member`` as that of a new process."""
        self._printed.pop(member, None)
        self._paragraphs.pop(member, None)

    def is_repeated_warning(self, member: int, line: str) -> bool:
        return self._warnings.is_repeat(member, line)

    def merged_to_show(self, line: MergedLine) -> list[MergedLine]:
        return [line._replace(text=text) for text in self.to_show(line.members[0], line.text)]

    def to_show(self, member: int, line: str, is_trial: bool = False) -> list[str]:
        """Return the lines to show for the next ``line`` of a process.

        Args:
            is_trial: Whether to drop the process's own repetitions too. The preflight calls the task many times.
        """
        if len(self._shown) >= KEPT_LINES:
            self._shown.clear()
            self._continued.clear()
            self._printed.clear()

        # Identify the line together with the earlier ones of its paragraph.
        text = BAR_TIMING.sub("", COLOR.sub("", line))
        previous = self._paragraphs.get(member, NO_PARAGRAPH)
        is_indented = text[:1].isspace() or not any(map(str.isalnum, text))
        continues = is_indented or previous.is_traceback or self._warnings.continues(member, line)
        earlier = previous if continues and previous.length < MAX_PARAGRAPH else NO_PARAGRAPH
        key = hash((earlier.key, text))
        is_traceback = text.startswith(TRACEBACK) or (earlier.is_traceback and is_indented)

        self._printed[member][key] += 1
        count = self._printed[member][key]
        if is_trial and (len(text) >= MIN_REPORT or previous.hidden):
            count = 1
        is_new = count > self._shown[key] or (earlier.is_traceback and not earlier.hidden)
        hidden = [] if is_new else [*earlier.hidden, line]
        self._paragraphs[member] = Paragraph(key, earlier.length + 1, hidden, is_traceback)
        if not is_new:
            return []

        differs = earlier.key in self._continued  # otherwise, this process is only ahead of the others
        self._shown[key] = max(count, self._shown[key])
        self._continued.add(earlier.key)
        return [*earlier.hidden, line] if differs else [line]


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
