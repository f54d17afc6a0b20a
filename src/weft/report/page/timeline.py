"""The time axis and event markers that all charts over time share."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from markupsafe import Markup

from weft.engine.report_sections import Chart, Line
from weft.report.charts import GLYPHS, line_chart
from weft.report.history import History, spread
from weft.report.html_elements import concat, markup

MAX_INTERVALS = 100
INTERVAL_S = 0.5  # processes report their timings a few times per second
MAX_LINES = 8  # with more lines, a chart shows only their minimum, median and maximum


class Timeline:
    """The active time of a run, divided into equal intervals, and the events to mark on it."""

    def __init__(self, history: History) -> None:
        self.seconds = history.seconds
        self.length = history.seconds or 1.0  # an axis cannot have zero length
        self.num_intervals = max(1, min(MAX_INTERVALS, int(history.seconds / INTERVAL_S)))
        self.marks = [m for m in history.marks if m.kind in GLYPHS and m.kind != "finished"]

    def rates(self, amounts: Iterable[tuple[float, float, float]]) -> list[float]:
        """Return the amount per second in each interval of the timeline.

        Each item of ``amounts`` is (begin, end, amount), such as the bytes sent between two times.
        """
        width = self.length / self.num_intervals
        return [amount / width for amount in spread(amounts, self.length, self.num_intervals)]

    def rate_line(self, label: str, amounts: Iterable[tuple[float, float, float]]) -> Line:
        """Return a step-shaped chart line of the per-second rates that ``rates`` computes from ``amounts``."""
        width = self.length / self.num_intervals
        edges = [k * width for k in range(self.num_intervals + 1)]
        xs = [x for k in range(self.num_intervals) for x in edges[k : k + 2]]
        return Line(label, xs, [rate for rate in self.rates(amounts) for _ in (0, 1)])

    def chart(self, key: str, title: str, lines: list[Line], text: Callable[[float], str]) -> Markup:
        """Render a chart with one line per process. ``text`` formats the y values."""
        chart = Chart(title, "", summarize_lines(lines), from_zero=True)
        return line_chart(key, chart, text, seconds=self.length, marks=self.marks)

    def mark_legend(self) -> Markup:
        """Render the legend of the event markers."""
        kinds = [kind for kind in GLYPHS if any(m.kind == kind for m in self.marks)]
        items = concat(markup('<li><b class="{}">{}</b> {}</li>', k, GLYPHS[k], k) for k in kinds)
        return markup('<ul class="legend">{}</ul>', items) if kinds else Markup("")


def summarize_lines(lines: list[Line]) -> list[Line]:
    """Return ``lines``, or only their maximum, median and minimum if there are more than ``MAX_LINES`` of them."""
    if len(lines) <= MAX_LINES:
        return lines
    xs = [x for line in lines for x in line.xs]
    low = min(xs)
    high = max(xs)
    num = max(1, min(MAX_INTERVALS, min(len(line.xs) for line in lines)))
    width = (high - low) / num or 1.0
    columns: list[list[float]] = [[] for _ in range(num)]
    for line in lines:
        for x, y in zip(line.xs, line.ys):
            if math.isfinite(y):
                columns[min(num - 1, int((x - low) / width))].append(y)
    middles = [low + (k + 0.5) * width for k in range(num)]
    picks: dict[str, Callable[[list[float]], float]] = {
        "max": max,
        "median": lambda column: sorted(column)[len(column) // 2],
        "min": min,
    }
    return [
        Line(f"{name} of {len(lines)}", middles, [pick(column) if column else math.nan for column in columns])
        for name, pick in picks.items()
    ]
