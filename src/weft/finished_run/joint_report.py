"""The report of several runs, with their curves overlaid and the settings in which they differ."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from markupsafe import Markup
from msgspec.structs import replace

from weft.config import Config
from weft.engine.report_sections import Chart, Line
from weft.report.charts import line_chart
from weft.report.formatting import format_metric
from weft.report.html import RunPage, render
from weft.report.html_elements import PageSection, concat, html_table, note
from weft.report.page.learning_curves import MAX_DOTS
from weft.report.templating import render_template
from weft.report.trackers.settings import settings_of
from weft.storage.run_folder import RunFolder


def render_runs(folders: Sequence[RunFolder], nonce: str = "") -> str:
    """Render the report of one or more runs. With a ``nonce``, the page keeps itself up to date."""
    if len(folders) == 1:
        return render(folders[0], nonce=nonce)
    runs = [RunPage(folder, folder.writer()) for folder in folders]
    locations = [str(folder.location) for folder in folders]
    shared = os.path.commonprefix(locations).rfind("/") + 1  # noqa: RUF071 (commonpath alters URLs)
    names = [location[shared:] for location in locations]

    results = _rows([{"status": run.status, **dict(run.facts)} for run in runs])
    differing = _differences(runs)
    table = html_table(["setting", *names], differing) if differing else note("All settings are equal.")
    resumes = [
        (name, mark.step, mark.text)
        for name, run in zip(names, runs)
        for mark in run.history.marks
        if mark.kind == "resumed"
    ]
    if resumes:
        table += note("These are the latest settings. The table below shows what each resume changed.")
        table += html_table(["run", "step", "resumed"], resumes)
    page = {
        "title": f"{len(runs)} runs",
        "description": ", ".join(locations),
        "parts": [
            PageSection("curves", "Learning curves", _curves(names, runs) or note("No step has finished yet.")),
            PageSection("settings", "Settings that differ", table),
            PageSection("results", "Results", html_table(["", *names], results)),
        ],
    }
    return render_template("weft.report", "runs.html.j2", page=page, nonce=nonce)


def _differences(runs: Sequence[RunPage]) -> list[list[str]]:
    """Return a row for each setting that differs, except for pattern options that all runs leave at their default."""
    columns = [_settings(run, run.config) for run in runs]
    relevant = set()
    for run, column in zip(runs, columns):
        defaults = _settings(run, replace(run.config, pattern_options={}))
        relevant |= {key for key in column if not key.startswith("pattern_") or column[key] != defaults.get(key)}
    return [[key, *values] for key, *values in _rows(columns) if key in relevant and len(set(values)) > 1]


def _settings(run: RunPage, config: Config) -> dict[str, Any]:
    return settings_of(config, run.plan, run.folder.origin().record)


def _rows(columns: Sequence[dict[str, Any]]) -> list[list[str]]:
    keys = dict.fromkeys(key for column in columns for key in column)
    return [[key, *(str(column.get(key, "")) for column in columns)] for key in keys]


def _curves(names: Sequence[str], runs: Sequence[RunPage]) -> Markup:
    charts: dict[str, list[Line]] = {}
    for index, run in enumerate(runs):
        history = run.history
        evals = {f"Validation {name}": series for name, series in history.evals.items()}
        for title, series in {"Training loss": history.loss, **evals, **history.logged}.items():
            if series.steps:
                # Every chart has a line for every run, so that a run keeps its color.
                lines = charts.setdefault(title, [Line(f"{name} (none)", [], []) for name in names])
                lines[index] = Line(names[index], series.steps, series.values, dots=len(series.steps) <= MAX_DOTS)
    return concat(
        line_chart(f"curve{number}", Chart(title, "step", lines), format_metric, noisy=True)
        for number, (title, lines) in enumerate(charts.items())
    )
