"""Borderless terminal widgets: labeled values, a progress bar, a stacked bar and a line chart."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.segment import Segment
from rich.text import Text

from weft.report.formatting import format_metric

#: The glyphs differ as well as the colors, for terminals without color.
SHARE_STYLES = {
    "compute": ("█", "green"),
    "communication": ("▓", "cyan"),
    "waiting": ("▒", "yellow"),
    "data": ("░", "magenta"),
}
#: The bits of the Unicode braille patterns (from U+2800) for the left and right column of dots, top to bottom.
BRAILLE = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))


class LabeledRows:
    """A two-column layout with labels on the left and values on the right.

    Values wrap within their column. A label that repeats the one above it is omitted. A label that is wider than half
    the console gets its own line.
    """

    def __init__(self, rows: Iterable[tuple[str, RenderableType]], indent: int = 0, style: str = "dim") -> None:
        self.rows = list(rows)
        self.indent = indent
        self.style = style

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        most = options.max_width // 2 - self.indent - 2
        margin = self.indent + max((len(label) for label, _ in self.rows if len(label) <= most), default=0) + 2
        inner = options.update(width=max(20, options.max_width - margin), height=None)
        style = console.get_style(self.style)
        above = None
        for label, value in self.rows:
            shown = "" if label == above else label
            above = label
            if len(shown) > most:
                yield Segment(" " * self.indent + shown, style)
                yield Segment.line()
                shown = ""
            for line in console.render_lines(Text(value) if isinstance(value, str) else value, inner, pad=False):
                yield Segment(f"{' ' * self.indent}{shown}".ljust(margin), style)
                yield from line
                yield Segment.line()
                shown = ""


@dataclass
class ProgressBar:
    """A progress bar with a step count and a caption. The bar takes up the remaining width of the line."""

    step: int
    steps: int
    caption: str

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        count = f"{self.step} of {self.steps}"
        width = max(5, options.max_width - len(count) - len(self.caption) - 4)
        done = min(width, width * self.step // max(1, self.steps))
        yield Text.assemble(count, "  ", ("━" * done, "green"), ("─" * (width - done), "dim"), "  ", self.caption)


def share_bar(shares: Mapping[str, float], width: int) -> Text:
    """Return a stacked bar of exactly ``width`` characters, with segments proportional to ``shares``.

    The bar is blank if all shares are 0.
    """
    total = sum(shares.values())
    if not total:
        return Text(" " * width)
    exact = {name: share / total * width for name, share in shares.items()}
    cells = {name: int(x) for name, x in exact.items()}
    by_remainder = sorted(exact, key=lambda name: cells[name] - exact[name])
    for name in by_remainder[: width - sum(cells.values())]:
        cells[name] += 1
    return Text.assemble(*((SHARE_STYLES[name][0] * n, SHARE_STYLES[name][1]) for name, n in cells.items()))


def braille_curve(points: Sequence[float], width: int, height: int) -> list[str]:
    """Draw a line chart as ``height`` rows of up to ``width`` braille characters. Non-finite values leave a gap."""
    columns = _resample(points, 2 * width)
    finite = [y for y in columns if math.isfinite(y)]
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    bottom = 4 * height - 1
    scale = bottom / (high - low) if high > low else 0.0
    cells = [[0] * ((len(columns) + 1) // 2) for _ in range(height)]
    before: int | None = None
    for x, y in enumerate(columns):
        if not math.isfinite(y):
            before = None
            continue
        row = round((high - y) * scale) if scale else bottom
        # connect to the previous dot without redrawing it
        step_to = row if before is None else before + (row > before) - (row < before)
        for dot in range(min(row, step_to), max(row, step_to) + 1):
            cells[dot // 4][x // 2] |= BRAILLE[x % 2][dot % 4]
        before = row
    return ["".join(chr(0x2800 + cell) for cell in line) for line in cells]


def _resample(points: Sequence[float], num: int) -> list[float]:
    """Average the points into ``num`` nearly equal bins. If there are fewer points, they are repeated."""
    if not points:
        return []
    bounds = [i * len(points) / num for i in range(num + 1)]
    stretches = (points[int(a) : max(int(a) + 1, int(b))] for a, b in pairwise(bounds))
    return [sum(s) / len(s) for s in stretches]


@dataclass
class CurvePlot:
    """A small line chart, with its maximum and minimum on the left and its current value on the right."""

    points: Sequence[float]
    height: int
    reached: float
    meaning: str  # what ``reached`` averages

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        now = Text(format_metric(self.reached), "bold" if math.isfinite(self.reached) else "bold red")
        now.append(f" ({self.meaning})", "dim not bold")
        finite = [y for y in self.points if math.isfinite(y)]
        if not finite:
            yield now
            return
        top = format_metric(max(finite))
        bottom = format_metric(min(finite))
        margin = max(len(top), len(bottom))
        lines = braille_curve(self.points, max(4, min(options.max_width - margin - len(now) - 2, 60)), self.height)
        lines[-1] += " "
        for label, line in zip([top, *[""] * (self.height - 2), bottom], lines, strict=True):
            end = now if line is lines[-1] else ""
            yield Text.assemble((f"{label:>{margin}} ", "dim"), (line, "green"), end)
