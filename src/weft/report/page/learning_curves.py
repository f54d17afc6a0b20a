"""The "Learning curves" section: training loss, validation metrics and logged values, by step."""

from __future__ import annotations

from markupsafe import Markup

from weft.engine.report_sections import Chart, Line
from weft.report.charts import line_chart
from weft.report.formatting import format_metric
from weft.report.history import History
from weft.report.html_elements import concat, html_table, note

MAX_DOTS = 50


def learning_curves(history: History) -> Markup:
    if not history.loss.steps and not history.evals and not history.logged:
        if history.step:
            return note("Nothing was logged. Call run.log(...) to plot values here.")
        return note("No step has finished yet.")
    metrics = _metric_charts(history) + _metrics_measured_once(history)
    if history.about_worst:
        metrics += note(history.about_worst)
    return _loss_chart(history) + metrics + _logged(history)


def _logged(history: History) -> Markup:
    """Plot each metric from ``run.log`` or ``Task.log``. Metrics that were logged only once go in a table."""
    charts = Markup("")
    once = []
    for number, (name, logged) in enumerate(history.logged.items()):
        if len(logged.steps) > 1:
            few = len(logged.steps) <= MAX_DOTS
            chart = Chart(name, "step", [Line(name, logged.steps, logged.values, dots=few)])
            charts += line_chart(f"logged{number}", chart, format_metric, noisy=not few)
        elif logged.steps:
            once.append((name, format_metric(logged.values[0]), f"{logged.steps[0]:,}"))
    return charts + html_table(("logged metric", "value", "step"), once) if once else charts


def _loss_chart(history: History) -> Markup:
    """Plot the training and validation loss. Steps that a restart or resume rolled back are drawn faintly."""
    loss = history.loss
    held_out = history.evals.get("loss")
    lines = [Line("training", loss.steps, loss.values)] if loss.steps else []
    if held_out and held_out.steps:
        lines.append(Line("validation", held_out.steps, held_out.values, dots=True))
    if not lines:
        return Markup("")
    undone = [Line("", part.steps, part.values) for part in history.undone]
    return line_chart("loss", Chart("Loss", "step", lines), format_metric, faint=undone, noisy=True)


def _metric_charts(history: History) -> Markup:
    charts = []
    for number, (name, metric) in enumerate(history.evals.items()):
        if name != "loss" and len(metric.steps) > 1:
            line = Line("validation", metric.steps, metric.values, dots=True)
            charts.append(line_chart(f"metric{number}", Chart(f"Validation {name}", "step", [line]), format_metric))
    return concat(charts)


def _metrics_measured_once(history: History) -> Markup:
    """Return a table of the metrics that have only one value, which is too few for a curve."""
    rows = [
        (name, format_metric(metric.values[0]))
        for name, metric in history.evals.items()
        if name != "loss" and len(metric.steps) == 1
    ]
    if not rows:
        return Markup("")
    return html_table(("validation metric", f"step {next(iter(history.evals.values())).steps[-1]:,}"), rows)
