"""Charts as inline SVG that scales to any width. Labels are HTML, so they keep their size.

The charts need no JavaScript. Colors come from the page's style sheet (light, dark, print), and a collapsed table below
each line chart holds its values.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

from markupsafe import Markup

from weft.engine.report_sections import Chart, Line
from weft.report.formatting import Formatter, format_metric
from weft.report.history import Mark, downsample, means
from weft.report.html_elements import concat, html_table, markup
from weft.utils.formatting import format_seconds

WIDTH = 1000  # in SVG units
HEIGHT = 260
BUCKETS = 300
SMOOTH_FROM = 120  # a noisy curve with more points than this also gets a smoothed line
NUM_COLORS = 8
TIME_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400)
LIMIT = 1e100  # larger values have diverged and are drawn as non-finite
LOG_FROM = 50.0  # an axis may become logarithmic above this ratio of maximum to minimum
#: The chart widths in pixels for which flags are laid out: a wide page, and one half as wide. Narrower charts have a
#: legend instead.
FLAG_WIDTHS = (1000, 500)
CHARACTER = 8.6  # the width of a flag's character, in pixels
PADDING = 14.0  # of a flag, in pixels
STRONGER = 1.2  # the scale of a strong flag

#: The marker of each event kind on a time axis. The shapes differ, so they are readable without color.
GLYPHS = {
    "fault": "↯",
    "failed": "✕",
    "restarted": "↻",
    "resumed": "▶",
    "stopped": "■",
    "view": "⇄",
    "resized": "⇄",
    "switched": "⇄",
    "warning": "!",
    "finished": "✓",
    "saved": "▾",
}
QUIET = {"saved"}  # frequent events get a short tick instead of a full line


@dataclass(frozen=True)
class Axis:
    """A chart axis, which maps data values to positions between 0 and 1. ``ticks`` holds (position, label) pairs."""

    low: float
    high: float
    log: bool
    ticks: list[tuple[float, str]]

    def place(self, value: float) -> float:
        if self.log:  # non-positive values are drawn at the bottom
            bottom = math.log(self.low)
            return (math.log(max(value, self.low)) - bottom) / (math.log(self.high) - bottom)
        return (value - self.low) / (self.high - self.low)


class Axes(NamedTuple):
    x: Axis
    y: Axis

    def point(self, x: float, y: float) -> str:
        """Return the SVG coordinates of a data point."""
        return f"{self.x.place(x) * WIDTH:.1f} {_y(self.y.place(y)):.1f}"


@dataclass(frozen=True)
class Flag:
    """A label above a chart that names one of its lines, in place of a legend entry.

    A vertical stroke (the pole) connects the label to the point (x, y). ``line`` is the index of the labeled line, and
    ``strong`` highlights that line.
    """

    line: int
    x: float
    y: float
    text: str
    strong: bool = False


def make_axis(
    values: Iterable[float],
    text: Formatter,
    *,
    from_zero: bool = False,
    may_log: bool = False,
    rounded: bool = False,
    log_from: float = LOG_FROM,
) -> Axis:
    """Return an axis that covers all finite ``values``, with ticks at round numbers.

    Args:
        text: Formats the label of a tick.
        from_zero: Whether a linear axis must include zero.
        may_log: Whether the axis may be logarithmic. It never is if a value is negative.
        rounded: Whether to extend a linear axis to the nearest tick at both ends.
        log_from: The ratio of the largest to the smallest positive value above which ``may_log`` takes effect.
    """
    finite = [v for v in values if abs(v) < LIMIT]
    low = min(finite, default=0.0)
    high = max(finite, default=1.0)
    positive = min((v for v in finite if v > 1 / LIMIT), default=0.0)
    if may_log and low >= 0 and positive and high / positive > log_from:
        return _log_axis(positive, high, text)
    if from_zero:
        low = min(0.0, low)
        high = max(0.0, high)
    if high - low <= max(1e-12 * abs(high), 1 / LIMIT):
        pad = abs(low) / 2 or 0.5
        low, high = (low, low + 2 * pad) if from_zero else (low - pad, high + pad)
    step = round_step((high - low) / 6)
    if rounded:
        low = math.floor(low / step + 1e-9) * step
        high = math.ceil(high / step - 1e-9) * step
    first = math.ceil(low / step - 1e-9)
    at = [k * step for k in range(first, math.floor(high / step + 1e-9) + 1)]
    return Axis(low, high, False, [((v - low) / (high - low), text(0.0 if abs(v) < step / 1e6 else v)) for v in at])


def _log_axis(low: float, high: float, text: Formatter) -> Axis:
    first = math.floor(math.log10(low))
    last = math.ceil(math.log10(high))
    every = max(1, (last - first) // 4)
    axis = Axis(low, high, True, [])
    between = (1, 2, 5) if last - first <= 3 else (1,)
    at = [m * 10.0**k for k in range(first, last + 1, every) for m in between if low <= m * 10.0**k <= high]
    return Axis(low, high, True, [(axis.place(v), text(v)) for v in at])


def time_axis(seconds: float) -> Axis:
    """Return an axis from 0 to ``seconds``, with ticks at round seconds, minutes or hours."""
    rough = seconds / 6
    step = next((s for s in TIME_STEPS_S if s >= rough), 86400.0) if rough > 1 else round_step(rough)
    if step >= 3600:
        unit = 3600.0
        name = "h"
    elif step >= 60:
        unit = 60.0
        name = "min"
    else:
        unit = 1.0
        name = ""
    at = [k * step for k in range(int(seconds / step + 1e-9) + 1)]
    return Axis(0.0, seconds, False, [(t / seconds, f"{t / unit:g} {name}" if name else format_seconds(t)) for t in at])


def round_step(rough: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(rough))
    return next(m * power for m in (1, 2, 5, 10) if m * power >= rough * (1 - 1e-9))


def format_step(step: float) -> str:
    return f"{step:,.10g}"


def format_tick(value: float) -> str:
    return f"{value:.6g}"


def line_chart(
    key: str,
    chart: Chart,
    y_text: Formatter,
    *,
    seconds: float | None = None,
    marks: Sequence[Mark] = (),
    faint: Sequence[Line] = (),
    noisy: bool = False,
    x_text: Formatter | None = None,
    repeats: Sequence[Sequence[Line]] = (),
    level: tuple[float, str] | None = None,
    flags: Sequence[Flag] = (),
    baseline: int | None = None,
) -> Markup:
    """Render a line chart.

    Args:
        key: A unique prefix for element ids.
        y_text: Formats y values.
        seconds: If set, x is time from 0 to this value, and later points are clipped.
        marks: Events to mark on the time axis.
        faint: Background lines for steps that were rolled back.
        noisy: Whether to smooth long lines, allow a logarithmic y axis, and mark non-finite values. Otherwise,
            non-finite values only leave a gap.
        x_text: Formats x values that are not steps. It also allows a logarithmic x axis.
        repeats: The repeated measurements of each line, drawn faintly in its color.
        level: The value and label of a horizontal reference line.
        flags: Labels that replace the legend.
        baseline: The index of the line that the others are compared with. It gets a color that no other line has.
    """
    curves = _Curves(chart.lines, faint, repeats).masked()
    unclipped = replace(chart, lines=list(curves.lines))  # for the table and the description

    # Choose the axes.
    if seconds is None:
        may_log = x_text is not None
        x_text = x_text or format_step
        x_axis = make_axis(curves.xs, x_text, may_log=may_log)
    else:
        x_text = x_text or format_seconds
        x_axis = time_axis(seconds)
        curves = curves.clipped(seconds)
        flags = [_at_edge(flag, curves.lines[flag.line], seconds) for flag in flags]
    ys = [*curves.ys, level[0]] if level else curves.ys
    tick_text = format_tick if y_text is format_metric else y_text
    y_axis = make_axis(ys, tick_text, from_zero=chart.from_zero, may_log=noisy, rounded=True)
    axes = Axes(x_axis, y_axis)

    # Draw from back to front.
    colors, styles = _line_classes(len(chart.lines), baseline)
    foreground, non_finite = _draw_lines(curves.lines, styles, flags, axes, noisy)
    drawn = [
        *_draw_background(curves, colors, axes),
        *foreground,
        *_non_finite_marks(non_finite, x_axis),
        *_poles(flags, colors, axes),
    ]

    labels = [line.label for line in chart.lines]
    legend = _legend_entries(labels, styles, flags)
    if level and flags:
        legend.append(("level", level[1]))
    if faint:
        legend.append(("undone", "rolled back by a restart"))
    if non_finite:
        legend.append(("bad", f"{len(non_finite)} non-finite (NaN or infinite), the first at {x_text(non_finite[0])}"))
    return _figure(
        key,
        chart.title + (" (log scale)" if y_axis.log else ""),
        _describe(unclipped, y_text, x_text, y_axis.log),
        axes,
        drawn,
        legend if len(legend) > 1 or legend[0][1] else [],
        chart.x_label + (" (log scale)" if x_axis.log else ""),
        marks,
        _points_table(unclipped, y_text, x_text),
        over=_flags(flags, labels, colors, x_axis) + _level(level, y_axis),
    )


def area_chart(
    key: str,
    title: str,
    parts: Mapping[str, Sequence[float]],
    seconds: float,
    marks: Sequence[Mark] = (),
) -> Markup:
    """Render a stacked area chart over time.

    The time from 0 to ``seconds`` is divided into equal intervals. ``parts`` maps the name of each layer to its height
    in each interval, as a fraction between 0 and 1.
    """
    num = len(next(iter(parts.values())))
    x_axis = time_axis(seconds)
    y_axis = make_axis([0.0, 1.0], lambda y: f"{100 * y:.0f} %", from_zero=True)
    base = [0.0] * num
    drawn: list[Markup] = []
    for name, shares in parts.items():
        top = [b + s for b, s in zip(base, shares)]
        steps = "".join(f"L{b / num * WIDTH:.1f} {_y(y):.1f}h{WIDTH / num:.1f}" for b, y in enumerate(top))
        back = "".join(
            f"L{(b + 1) / num * WIDTH:.1f} {_y(base[b]):.1f}h{-WIDTH / num:.1f}" for b in reversed(range(num))
        )
        drawn.append(markup('<path class="area {}" d="M0 {} {}{}Z"/>', name, f"{_y(base[0]):.1f}", steps, back))
        base = top
    description = f"Mean over {format_seconds(seconds)}: " + ", ".join(
        f"{name} {100 * sum(shares) / num:.0f} %" for name, shares in parts.items()
    )
    return _figure(key, title, description, Axes(x_axis, y_axis), drawn, [], "", marks, None, small=True)


def share_bars(rows: Sequence[tuple[str, Mapping[str, float]]]) -> Markup:
    """Render one stacked bar per row. A row is a label and a mapping from segment names to fractions of the bar."""
    out = []
    for label, shares in rows:
        x = 0.0
        bars = []
        for name, share in shares.items():
            width = share * WIDTH
            bars.append(
                markup('<rect class="area {}" x="{}" y="0" width="{}" height="20"/>', name, f"{x:.1f}", f"{width:.1f}")
            )
            x += width
        text = ", ".join(f"{name} {100 * share:.1f} %" for name, share in shares.items())
        out.append(
            markup(
                '<div class="bar"><span>{0}</span><svg viewBox="0 0 1000 20" preserveAspectRatio="none" role="img" '
                'aria-label="{0}: {1}"><title>{0}: {1}</title>{2}</svg></div>',
                label,
                text,
                concat(bars),
            )
        )
    return concat(out)


def share_legend(names: Iterable[str]) -> Markup:
    return _legend((name, name) for name in names)


# -- helpers ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Curves:
    """A chart's lines, and the background lines that ``line_chart`` describes."""

    lines: Sequence[Line]
    faint: Sequence[Line]
    repeats: Sequence[Sequence[Line]]

    @property
    def xs(self) -> list[float]:
        return [x for line in chain(self.lines, self.faint, *self.repeats) for x in line.xs]

    @property
    def ys(self) -> list[float]:
        return [y for line in chain(self.lines, self.faint, *self.repeats) for y in line.ys]

    def masked(self) -> _Curves:
        """Return a copy with NaN in place of the diverged values."""
        return _Curves(
            lines=[_mask_diverged(line) for line in self.lines],
            faint=[_mask_diverged(line) for line in self.faint],
            repeats=[[_mask_diverged(line) for line in lines] for lines in self.repeats],
        )

    def clipped(self, end: float) -> _Curves:
        """Return a copy whose lines and repeats stop at x = ``end``."""
        return _Curves(
            lines=[_clip(line, end) for line in self.lines],
            faint=self.faint,
            repeats=[[_clip(line, end) for line in lines] for lines in self.repeats],
        )


def _line_classes(count: int, baseline: int | None) -> tuple[list[str], list[str]]:
    """Return the CSS classes of each line's color, and of its full style, which is dashed once the colors repeat."""
    colors = ["baseline" if n == baseline else f"c{n % NUM_COLORS}" for n in range(count)]
    styles = [color if n < NUM_COLORS else f"{color} second" for n, color in enumerate(colors)]
    return colors, styles


def _draw_background(curves: _Curves, colors: Sequence[str], axes: Axes) -> list[Markup]:
    drawn = [markup('<g class="undone">{}</g>', _path(line, axes, "")) for line in curves.faint]
    for number, lines in enumerate(curves.repeats):
        drawn += [_path(line, axes, f"{colors[number]} raw") for line in lines]
    return drawn


def _draw_lines(
    lines: Sequence[Line], styles: Sequence[str], flags: Sequence[Flag], axes: Axes, noisy: bool
) -> tuple[list[Markup], list[float]]:
    """Draw the lines, with the highlighted ones on top. Also return the x of each non-finite value to mark."""
    drawn = []
    non_finite = []
    strong = {flag.line for flag in flags if flag.strong}
    for number, line in sorted(enumerate(lines), key=lambda numbered: numbered[0] in strong):
        style = styles[number]
        if number in strong:
            style += " strong"
        if noisy:
            non_finite += [x for x, y in zip(line.xs, line.ys) if not math.isfinite(y)]
        if line.dots:
            drawn.append(_dots(line, axes, style))
        elif noisy and len(line.xs) > SMOOTH_FROM:
            drawn.append(_path(line, axes, f"{style} raw"))
            smoothed = Line(line.label, *means(line.xs, line.ys, SMOOTH_FROM // 2))
            drawn.append(_path(smoothed, axes, style))
        else:
            drawn.append(_path(line, axes, style))
    return drawn, non_finite


def _legend_entries(labels: Sequence[str], styles: Sequence[str], flags: Sequence[Flag]) -> list[tuple[str, str]]:
    """Return a (CSS class, text) pair for each flagged line, or for every line if there are no flags."""
    texts = {flag.line: f" {flag.text}" for flag in flags}
    order = [flag.line for flag in flags] or range(len(labels))
    return [(styles[n], f"{labels[n]}{texts.get(n, '')}") for n in order]


def _legend(entries: Iterable[tuple[str, str]]) -> Markup:
    """Render a legend from (CSS class, text) pairs."""
    return markup(
        '<ul class="legend">{}</ul>',
        concat(markup('<li><i class="swatch {}"></i>{}</li>', *entry) for entry in entries),
    )


def _mask_diverged(line: Line) -> Line:
    return replace(line, ys=[y if abs(y) < LIMIT else math.nan for y in line.ys])


def _clip(line: Line, end: float) -> Line:
    """Clip the line at x = ``end``, and interpolate its y value there."""
    inside = sum(x <= end * (1 + 1e-9) for x in line.xs)
    if inside == len(line.xs):
        return line
    xs = list(line.xs[:inside])
    ys = list(line.ys[:inside])
    if inside:
        share = (end - xs[-1]) / (line.xs[inside] - xs[-1])
        xs = [*xs, end]
        ys = [*ys, ys[-1] + share * (line.ys[inside] - ys[-1])]
    return replace(line, xs=xs, ys=ys)


def _at_edge(flag: Flag, line: Line, end: float) -> Flag:
    """If the point that ``flag`` labels lies beyond x = ``end``, move it to where its line leaves the chart."""
    if flag.x <= end:
        return flag
    return replace(flag, x=end, y=line.ys[-1] if line.ys else flag.y, text=f"{flag.text} →")


def _y(share: float) -> float:
    return HEIGHT * (1 - share)


def _path(line: Line, axes: Axes, color: str) -> Markup:
    pieces: list[str] = []
    pen_down = False
    for x, y in zip(*downsample(line.xs, line.ys, BUCKETS)):
        if not math.isfinite(y):
            pen_down = False
            continue
        place = axes.point(x, y)
        pieces.append(f"L{place}" if pen_down else f"M{place}h0")  # "h0" draws an isolated point as a dot
        pen_down = True
    return markup('<path class="line {}" d="{}"/>', color, "".join(pieces))


def _dots(line: Line, axes: Axes, color: str) -> Markup:
    xs, ys = downsample(line.xs, line.ys, BUCKETS)
    dots = "".join(f"M{axes.point(x, y)}h0" for x, y in zip(xs, ys) if math.isfinite(y))
    return _path(line, axes, f"{color} thin") + markup('<path class="dots {}" d="{}"/>', color, dots)


def _poles(flags: Sequence[Flag], colors: Sequence[str], axes: Axes) -> list[Markup]:
    """Draw a vertical line for each flag, from the top of the chart down to a dot at the point that it labels."""
    out = []
    for flag in flags:
        x, y = axes.point(flag.x, flag.y).split()
        color = colors[flag.line]
        out.append(markup('<path class="pole {}" d="M{} 0V{}"/>', color, x, y))
        out.append(markup('<path class="dots {}" d="M{} {}h0"/>', color, x, y))
    return out


def _flags(flags: Sequence[Flag], labels: Sequence[str], colors: Sequence[str], x_axis: Axis) -> Markup:
    if not flags:
        return Markup("")
    places = [x_axis.place(flag.x) for flag in flags]
    widths = [
        CHARACTER * (STRONGER if flag.strong else 1) * len(f"{labels[flag.line]} {flag.text}") + PADDING
        for flag in flags
    ]
    wide, half = (lay_out(places, [width / chart_width for width in widths]) for chart_width in FLAG_WIDTHS)
    out = [
        markup(
            '<span class="flag{}" style="left:{}%;--own:var(--{});--lane:{};--flip:{};--half-lane:{};--half-flip:{}">'
            "<span><b>{}</b> {}</span></span>",
            " strong" if flag.strong else "",
            f"{100 * place:.2f}",
            colors[flag.line],
            lane,
            int(flip),
            half_lane,
            int(half_flip),
            labels[flag.line],
            flag.text,
        )
        for flag, place, (lane, flip), (half_lane, half_flip) in zip(flags, places, wide, half)
    ]
    return markup(
        '<div class="flags" style="--lanes:{};--half-lanes:{}" aria-hidden="true">{}</div>',
        *(1 + max(lane for lane, _ in lanes) for lanes in (wide, half)),
        concat(out),
    )


def lay_out(places: Sequence[float], widths: Sequence[float]) -> list[tuple[int, bool]]:
    """Arrange the labels above a chart in rows, so that they do not overlap.

    A vertical line connects each label to its data point. Where possible, these lines do not cross other labels.

    Args:
        places: The x position of each label's vertical line, as a fraction of the chart's width.
        widths: The width of each label, in the same unit.

    Returns:
        A (row, flipped) pair per label. Row 0 is at the top. A flipped label is drawn to the left of its line, because
        it does not fit on the right.
    """
    flips = [place + width > 1 and place > 1 - place for place, width in zip(places, widths)]
    spans = [(at - width, at) if flip else (at, at + width) for at, width, flip in zip(places, widths, flips)]
    order = sorted(range(len(places)), key=lambda k: places[k])

    def overlap(i: int, j: int) -> bool:
        return spans[i][1] > spans[j][0] and spans[j][1] > spans[i][0]

    def is_above(i: int, j: int) -> bool:
        covers = spans[i][0] <= places[j] <= spans[i][1]
        is_covered = spans[j][0] <= places[i] <= spans[j][1]
        return overlap(i, j) and covers and not is_covered

    lanes: dict[int, int] = {}
    while left := [k for k in order if k not in lanes]:
        # If the labels cover each other's poles in a cycle, break the cycle at the leftmost one.
        k = next((j for j in left if not any(is_above(i, j) for i in left)), left[0])
        lanes[k] = 1 + max((lane for i, lane in lanes.items() if overlap(i, k)), default=-1)
    return [(lanes[k], flip) for k, flip in enumerate(flips)]


def _level(level: tuple[float, str] | None, y_axis: Axis) -> Markup:
    if level is None:
        return Markup("")
    return markup(
        '<div class="level" aria-hidden="true"><span style="top:{}%">{}</span></div>',
        f"{100 * (1 - y_axis.place(level[0])):.2f}",
        level[1],
    )


def _non_finite_marks(xs: Sequence[float], x_axis: Axis) -> list[Markup]:
    if not xs:
        return []
    places = sorted({round(x_axis.place(x) * WIDTH) for x in xs})
    return [markup('<path class="bad" d="{}"/>', "".join(f"M{p} 0v14" for p in places))]


def _figure(
    key: str,
    title: str,
    description: str,
    axes: Axes,
    drawn: Sequence[Markup],
    legend: Sequence[tuple[str, str]],
    x_label: str,
    marks: Sequence[Mark],
    table: Markup | None,
    small: bool = False,
    over: str = "",
) -> Markup:
    x_axis, y_axis = axes
    grid = "".join(f"M0 {_y(at):.1f}H{WIDTH}" for at, _ in y_axis.ticks)
    lines, glyphs = _marks(marks, x_axis)
    y_labels = concat(
        markup('<span style="top:{}%">{}</span>', f"{100 * (1 - at):.2f}", text) for at, text in y_axis.ticks
    )
    x_labels = concat(
        markup(
            '<span class="{}" style="left:{}%">{}</span>',
            _edge(at) + (" odd" if number % 2 else ""),
            f"{100 * at:.2f}",
            text,
        )
        for number, (at, text) in enumerate(x_axis.ticks)
    )
    return markup(
        '<figure class="{}"><figcaption>{}</figcaption><div class="plot">'
        '<div class="glyphs" aria-hidden="true">{}</div>'
        '<div class="y" aria-hidden="true">{}</div>'
        '<svg viewBox="0 0 {} {}" preserveAspectRatio="none" role="img" aria-labelledby="{}-t {}-d">'
        '<title id="{}-t">{}</title><desc id="{}-d">{}</desc><path class="grid" d="{}"/>{}{}</svg>'
        '<div class="x" aria-hidden="true">{}</div><div class="xl" aria-hidden="true">{}</div>{}</div>{}{}</figure>',
        "small" if small else "wide",
        title,
        glyphs,
        y_labels,
        *(WIDTH, HEIGHT, key, key, key, title, key, description, grid),
        lines,
        concat(drawn),
        x_labels,
        x_label,
        over,
        _legend(legend) if legend else "",
        markup("<details><summary>Table</summary>{}</details>", table) if table else "",
    )


def _edge(at: float) -> str:
    """Return the alignment of a label. Labels near an edge are aligned inward, so they are not clipped."""
    if at < 0.03:
        return "left"
    return "right" if at > 0.97 else "mid"


def _marks(marks: Sequence[Mark], x_axis: Axis) -> tuple[Markup, Markup]:
    """Return the vertical lines and the glyphs for events. Glyphs that would overlap are placed side by side."""
    lines: list[Markup] = []
    groups: list[tuple[float, list[Mark]]] = []
    for mark in marks:
        if mark.kind not in GLYPHS or not 0 <= (at := x_axis.place(mark.time)) <= 1.0001:
            continue
        if mark.kind in QUIET:
            lines.append(markup('<path class="mark {}" d="M{} {}v12"/>', mark.kind, f"{at * WIDTH:.1f}", HEIGHT - 12))
            continue
        lines.append(markup('<path class="mark {}" d="M{} 0V{}"/>', mark.kind, f"{at * WIDTH:.1f}", HEIGHT))
        if groups and at - groups[-1][0] < 0.03:
            groups[-1][1].append(mark)
        else:
            groups.append((at, [mark]))
    glyphs = []
    for at, together in groups:
        kinds = dict.fromkeys(m.kind for m in together)
        inner = concat(markup('<b class="{}">{}</b>', kind, GLYPHS[kind]) for kind in kinds)
        glyphs.append(markup('<span class="{}" style="left:{}%">{}</span>', _edge(at), f"{100 * at:.2f}", inner))
    return concat(lines), concat(glyphs)


def _describe(chart: Chart, y_text: Formatter, x_text: Formatter, log: bool) -> str:
    parts = []
    for line in chart.lines:
        finite = [(x, y) for x, y in zip(line.xs, line.ys) if math.isfinite(y)]
        if not finite:
            parts.append(f"{line.label}: no finite value")
            continue
        x0, first = finite[0]
        x1, last = finite[-1]
        least = min(y for _, y in finite)
        most = max(y for _, y in finite)
        parts.append(
            f"{line.label}: {y_text(first)} at {x_text(x0)}, {y_text(last)} at {x_text(x1)}, "
            f"between {y_text(least)} and {y_text(most)}"
        )
    return "; ".join(parts) + (" (log scale)" if log else "")


def _points_table(chart: Chart, y_text: Formatter, x_text: Formatter, rows: int = 40) -> Markup:
    """Return a table of the chart's values. A line with more than ``rows`` points is summarized in bins."""
    is_binned = any(len(line.xs) > rows for line in chart.lines)
    columns = ["series", chart.x_label or "time", *(["mean", "min", "max"] if is_binned else ["value"])]
    out = []
    for line in chart.lines:
        per = max(1, math.ceil(len(line.xs) / rows))
        for start in range(0, len(line.xs), per):
            piece = [y for y in line.ys[start : start + per] if math.isfinite(y)]
            xs = line.xs[start : start + per]
            where = x_text(xs[0]) if len(xs) == 1 else f"{x_text(xs[0])} to {x_text(xs[-1])}"
            texts = (
                [y_text(sum(piece) / len(piece)), y_text(min(piece)), y_text(max(piece))]
                if piece
                else ["not finite"] * 3
            )
            out.append((line.label, where, *texts)[: len(columns)])
    return html_table(columns, out, chart.title)
