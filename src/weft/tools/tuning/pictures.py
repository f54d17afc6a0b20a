"""The charts of a study: parallel coordinates, search history, Pareto fronts, loss curves and importances."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from markupsafe import Markup

from weft.engine.report_sections import Chart, Line
from weft.report.charts import NUM_COLORS, Axis, format_tick, line_chart, make_axis, share_bars
from weft.report.formatting import Formatter, format_metric, format_share
from weft.report.html_elements import concat, markup, note
from weft.tools.tuning.goals import BYTES, SECONDS, Objective
from weft.tools.tuning.importance import importance_caveat
from weft.tools.tuning.results import Study, Trial
from weft.tools.tuning.space import Dimension, shown_value
from weft.tools.tuning.table import format_goal, format_params

#: The size and margins of the parallel coordinates plot.
WIDTH = 1000
HEIGHT = 340
LEFT = 110
RIGHT = 60
TOP = 40
BOTTOM = 30
UNSET = -0.08  # the position below an axis for a trial that has no value on it


class Coordinate(NamedTuple):
    """One vertical axis of the parallel coordinates plot.

    ``place`` returns a trial's position on the axis, from 0 at the bottom to 1 at the top.
    """

    name: str
    ticks: Sequence[tuple[float, str]]
    place: Callable[[Trial], float]


def _of_dimension(dimension: Dimension) -> Coordinate:
    name = dimension.name
    low = dimension.low
    high = dimension.high
    if dimension.choices:
        places = {choice: k / (len(dimension.choices) - 1) for k, choice in enumerate(dimension.choices)}
        return Coordinate(
            name,
            [(at, shown_value(dimension.name, choice)) for choice, at in places.items()],
            lambda t: places[t.params[name]] if name in t.params else UNSET,
        )
    axis: Axis = make_axis([low, high], format_tick, may_log=dimension.log, log_from=1.0)
    ticks = axis.ticks if len(axis.ticks) > 1 else [(axis.place(end), format_tick(end)) for end in (low, high)]
    return Coordinate(name, ticks, lambda t: axis.place(float(t.params[name])) if name in t.params else UNSET)


def _tick_text(metric: str) -> Formatter:
    return partial(format_goal, metric) if metric in (SECONDS, BYTES) else format_tick


def _of_goal(goal: Objective, trials: Iterable[Trial]) -> Coordinate:
    values = [trial.metrics[goal.metric] for trial in trials if trial.results]
    axis = make_axis(values, _tick_text(goal.metric), may_log=True, rounded=True)
    return Coordinate(
        goal.metric, axis.ticks, lambda t: min(1.0, axis.place(t.metrics[goal.metric])) if t.results else UNSET
    )


def parallel_coordinates(study: Study) -> Markup:
    """Draw one line per trial through its settings and latest result. The best trials are drawn on top."""
    definition = study.definition
    front = study.front
    axes = [*map(_of_dimension, definition.space), *(_of_goal(goal, study.searched) for goal in definition.goals)]
    xs = [round(LEFT + k * (WIDTH - LEFT - RIGHT) / (len(axes) - 1)) for k in range(len(axes))]

    def y(place: float) -> int:
        return round(HEIGHT - BOTTOM - place * (HEIGHT - TOP - BOTTOM))

    parts = []
    for trial in reversed(study.ranking):
        points = "L".join(f"{x} {y(axis.place(trial))}" for x, axis in zip(xs, axes))
        path = Markup('<path class="trial {}" d="M{}"><title>trial {}: {}</title></path>')
        parts.append(path.format("best" if trial in front else trial.state, points, trial.number, format_params(trial)))
    for x, axis in zip(xs, axes):
        parts.append(
            markup(
                '<path class="mark" d="M{0} {1}V{2}"/><text class="name" x="{0}" y="18">{3}</text>',
                x,
                y(0),
                y(1),
                axis.name,
            )
        )
        parts += [markup('<text x="{}" y="{}">{}</text>', x - 6, y(at) + 4, text) for at, text in axis.ticks]
    return markup(
        '<svg class="coordinates" viewBox="0 0 {} {}" role="img" '
        'aria-label="Settings and result of each trial, as in the table">{}</svg>',
        WIDTH,
        HEIGHT,
        concat(parts),
    )


def history(study: Study) -> Markup:
    goal = study.definition.goals[0]
    lines = []
    for state in ("finished", "pruned"):
        trials = [trial for trial in study.searched if trial.state == state]
        lines.append(Line(state, [t.number for t in trials], [t.metrics[goal.metric] for t in trials], dots=True))
    best = list(itertools.accumulate(lines[0].ys, min if goal.direction == "min" else max))
    lines.insert(1, Line("best so far", lines[0].xs, best))
    return line_chart(
        "history", Chart(goal.metric, "trial", [line for line in lines if line.xs]), _tick_text(goal.metric)
    )


def pareto_fronts(study: Study) -> Markup:
    """Plot the first goal against each of the other goals."""
    first, *others = (goal.metric for goal in study.definition.goals)
    front = {trial.number for trial in study.front}
    charts = []
    for k, other in enumerate(others):
        lines = []
        for label, numbers in (("finished", study.finalists.keys()), ("Pareto front", front)):
            xs, ys = zip(*sorted((study.finalists[n][other], study.finalists[n][first]) for n in numbers))
            lines.append(Line(label, xs, ys, dots=True))
        charts.append(
            line_chart(
                f"front-{k}",
                Chart(first, other, lines),
                partial(format_goal, first),
                x_text=partial(format_goal, other),
            )
        )
    return concat(charts)


def curves(study: Study) -> Markup:
    lines = [
        Line(f"trial {t.number}", [t.steps * (k + 0.5) / len(t.curve) for k in range(len(t.curve))], t.curve)
        for t in study.ranking[:NUM_COLORS]
        if t.curve
    ]
    lines[:2] = reversed(lines[:2])  # the best trial has the second color in every chart
    chart = Chart("Training loss of the best trials", "step", lines)
    return line_chart("curves", chart, format_metric, noisy=True) if lines else Markup("")


def importances(study: Study) -> Markup:
    bars = share_bars([(f"{name} {format_share(x)}", {"importance": x}) for name, x in study.importance.items()])
    return bars + note(caveat) if (caveat := importance_caveat(study.ranking)) else bars
