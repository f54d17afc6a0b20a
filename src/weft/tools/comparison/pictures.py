"""The charts of a comparison: the metric over time and over bytes sent, and the predicted winner by network."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import zip_longest
from statistics import median

from markupsafe import Markup

from weft.engine.report_sections import Chart, Line
from weft.report.charts import NUM_COLORS, Flag, line_chart
from weft.report.formatting import Formatter, format_metric, format_share
from weft.report.html_elements import concat, html_table, markup
from weft.report.measurement import Evaluation, Goal, MeasuredRun
from weft.tools.comparison.results import Comparison, Prediction, Row, Spread, by_time, relative_errors
from weft.utils.formatting import format_bytes, format_rate, format_seconds
from weft.utils.name_lists import counted

MAX_TIME_RATIO = (
    4  # the time axis ends at this multiple of the winner's time, so that the fast patterns stay distinguishable
)
CALCULATED = (
    "These predictions use the compute time measured here and the traffic of each pattern. They assume that each "
    "worker has its own CPU cores, and that each pattern needs as many examples as it did here."
)


def metric_over_seconds(found: Comparison, goal: Goal) -> Markup:
    rows = [row for row in found.all_rows if row.trials]
    longest_s = max(trial.seconds for row in rows for trial in row.trials)
    arrivals = {row.entry: row.seconds_to(goal).middle for row in rows}
    first = min(arrivals.values())
    end = min(longest_s, MAX_TIME_RATIO * first) if math.isfinite(first) else longest_s
    return _picture("seconds", found, goal, lambda e: e.seconds, arrivals, format_seconds, "training time", end)


def metric_over_bytes(found: Comparison, goal: Goal) -> Markup:
    arrivals = {row.entry: Spread.of(t.bytes_to(goal) for t in row.trials).middle for row in found if row.trials}
    return _picture("bytes", found, goal, lambda e: e.bytes, arrivals, format_bytes, "total bytes sent")


def _picture(
    key: str,
    found: Comparison,
    goal: Goal,
    x_of: Callable[[Evaluation], float],
    arrivals: Mapping[str, float],
    x_text: Formatter,
    x_label: str,
    end: float | None = None,
) -> Markup:
    """Plot the goal's metric with one line per entry, and mark where each line reaches the goal.

    Args:
        x_of: Returns the x value of an evaluation, such as its training time.
        arrivals: The x value at which each entry reaches the goal, or infinity if it never does.
        end: The time in seconds at which to cut off the x axis, or None if x is not a time.
    """
    rows = [row for row in found.all_rows if row.entry in arrivals]
    lines = [_median_line(row, found.labels[row.entry], goal.metric, x_of) for row in rows]
    repeats = [[_line(trial, goal.metric, x_of) for trial in row.trials] if len(row.trials) > 1 else [] for row in rows]
    flags = list[Flag]()
    for n, (row, line) in enumerate(zip(rows, lines)):
        x = arrivals[row.entry]
        y = goal.value
        text = x_text(arrivals[row.entry])
        if not math.isfinite(x):
            x, y = next(((x, y) for x, y in zip(line.xs[::-1], line.ys[::-1]) if math.isfinite(y)), (0.0, goal.value))
            text = "stopped early" if row.stopped else "not reached"
        flags.append(Flag(n, x, y, text, strong=row.entry in found.advice.leaders))
    flags.sort(key=lambda flag: arrivals[rows[flag.line].entry])
    return line_chart(
        key,
        Chart(goal.metric if found.is_script else f"Validation {goal.metric}", x_label, lines),
        format_metric,
        seconds=end,
        x_text=None if end else x_text,
        noisy=goal.direction == "min",
        repeats=repeats,
        level=(goal.value, f"goal: {goal}"),
        flags=flags,
        baseline=next((n for n, row in enumerate(rows) if row is found.baseline), None),
    )


def _line(trial: MeasuredRun, metric: str, x_of: Callable[[Evaluation], float]) -> Line:
    known = trial.evaluations
    return Line("", [x_of(each) for each in known], [each.metrics.get(metric, math.nan) for each in known])


def _median_line(row: Row, label: str, metric: str, x_of: Callable[[Evaluation], float]) -> Line:
    """Return a chart line through the median of the row's runs at each evaluation."""
    lines = [_line(trial, metric, x_of) for trial in row.trials]
    xs = [median(x for x in at if x is not None) for at in zip_longest(*(line.xs for line in lines))]
    ys = [Spread.of(y for y in at if y is not None).middle for at in zip_longest(*(line.ys for line in lines))]
    return Line(label, xs, ys)


# -- predicted winners ----------------------------------------------------------------------------------------------


def map_of_winners(predictions: Sequence[Prediction], entries: Sequence[str], labels: Mapping[str, str]) -> Markup:
    """Return a grid of the predicted winner by worker count and link speed. ``entries`` sets the order of colors."""
    cells: dict[tuple[int, float], list[Prediction]] = {}
    for each in predictions:
        cells.setdefault((each.workers, each.mbit), []).append(each)
    links = sorted({mbit for _, mbit in cells})
    counts = sorted({workers for workers, _ in cells}, reverse=True)
    colors = {
        entry: n % NUM_COLORS for n, entry in enumerate(dict.fromkeys([*entries, *(p.entry for p in predictions)]))
    }
    head = concat(markup('<th scope="col">{}</th>', format_rate(mbit * 1e6 / 8)) for mbit in links)
    body = concat(
        markup(
            '<tr><th scope="row">{}</th>{}</tr>',
            counted(workers, "worker"),
            concat(_cell(cells.get((workers, mbit), []), colors, labels) for mbit in links),
        )
        for workers in counts
    )
    return markup(
        "<figure><figcaption>Predicted fastest pattern and its time to the goal</figcaption>"
        '<div class="scroll" tabindex="0" role="region" aria-label="predicted winners">'
        '<table class="map"><thead><tr><td></td>{}</tr></thead><tbody>{}</tbody></table></div>'
        '<p class="note">{}</p></figure><details><summary>Predicted times of all patterns</summary>{}</details>',
        head,
        body,
        accuracy_note(predictions),
        _all_predictions(cells, {entry: labels[entry] for entry in colors}),
    )


def _cell(predictions: Iterable[Prediction], colors: Mapping[str, int], labels: Mapping[str, str]) -> Markup:
    """Return a cell that shows the fastest pattern and lists the others for screen readers."""
    order = by_time(p for p in predictions if math.isfinite(p.known))
    if not order:
        return Markup("<td>-</td>")
    first, *others = order
    then = "".join(f"; {labels[p.entry]} {format_seconds(p.known)}" for p in others)
    return markup(
        '<td style="--own:var(--c{})"><b>{}</b> {}<span class="aloud">{}</span>{}</td>',
        colors[first.entry],
        labels[first.entry],
        format_seconds(first.known),
        then,
        Markup(' <small title="checked with a real run">measured</small>') if any(p.measured for p in order) else "",
    )


def _all_predictions(cells: Mapping[tuple[int, float], Sequence[Prediction]], labels: Mapping[str, str]) -> Markup:
    rows = []
    for (workers, mbit), predictions in sorted(cells.items()):
        seconds = {p.entry: _with_measured(p) for p in predictions}
        rows.append((workers, format_rate(mbit * 1e6 / 8), *(seconds.get(entry, "-") for entry in labels)))
    return html_table(["workers", "link speed", *labels.values()], rows, "Predicted time to the goal")


def _with_measured(p: Prediction) -> str:
    text = format_seconds(p.seconds) if math.isfinite(p.seconds) else "never"
    return text if p.measured is None else f"{text} (measured: {format_seconds(p.measured)})"


def accuracy_note(predictions: Iterable[Prediction]) -> str:
    if not (off := relative_errors(predictions)):
        return f"{CALCULATED} No run has checked them."
    runs = "one run" if len(off) == 1 else f"{len(off)} runs"
    error = format_share(median(off))
    if len(off) > 1:
        error += " (median)"
    return f"{CALCULATED} In a check with {runs}, they were off by {error}."
