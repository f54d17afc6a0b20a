"""The self-contained HTML page of a comparison, comparison.html. Its only script sorts the table."""

from __future__ import annotations

import base64
import functools
import hashlib
import math
from collections.abc import Iterator, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any

import msgspec
from markupsafe import Markup

from weft.errors import RunFolderError
from weft.report.charts import share_bars, share_legend
from weft.report.formatting import format_count, format_metric, format_share
from weft.report.html_elements import PageSection, concat, html_table, markup, note
from weft.report.templating import render_template
from weft.settings.run_settings import flag_of
from weft.storage.atomic import write_atomically
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.folder import PAGE
from weft.tools.comparison.headline import headlines, labeled_advice
from weft.tools.comparison.pictures import map_of_winners, metric_over_bytes, metric_over_seconds
from weft.tools.comparison.results import FIGURES, Comparison, Row
from weft.tools.comparison.table import STOPPED, format_speedup, measured_note, time_to_goal
from weft.utils.formatting import format_bytes
from weft.utils.name_lists import counted
from weft.utils.redaction import Redaction
from weft.utils.shell_commands import weft_command

PARTS_OF_TIME = {
    "compute": "forward pass, backward pass and optimizer step",
    "communication": "transferring and reducing tensors",
    "waiting": "waiting for other processes",
    "data": "loading examples",
}
OWN = ("pattern", "pattern_options", "steps", "eval_every")  # run settings that can differ between entries


def write_page(found: Comparison, folder: Path) -> Path:
    """Write the page and return its path. Raise RunFolderError if it cannot be written."""
    target = folder / PAGE
    try:
        write_atomically(target, render(found).encode())
    except OSError as error:
        raise RunFolderError(
            f"Cannot write the page {str(target)!r}: {error.strerror}. Free some disk space and repeat the command to "
            "resume."
        ) from error
    return target


def render(found: Comparison) -> str:
    return render_template("weft.tools.comparison", "comparison.html.j2", page=ComparisonPage(found))


class ComparisonPage:
    """The data of one comparison, prepared for the HTML page's template."""

    def __init__(self, found: Comparison) -> None:
        self.found = found
        self.measured = [row for row in found.all_rows if row.trials]
        self.headlines = headlines(found)  # the title of the main chart, which is often shared on its own
        self.advice = labeled_advice(found)
        self.command = Redaction(found.advice.command).settings
        self.script = Markup(files("weft.tools.comparison").joinpath("templates/sort.js").read_text("utf-8"))
        self.script_hash = f"sha256-{base64.b64encode(hashlib.sha256(self.script.encode()).digest()).decode()}"

    @property
    def title(self) -> str:
        number = sum(bool(row.trials) for row in self.found)
        return f"{self.found.task}: {counted(number, 'pattern')} compared"

    @property
    def facts(self) -> list[tuple[str, str]]:
        comparison = self.found
        goal = [("goal", str(comparison.goal))] if comparison.goal else []
        return [
            ("script" if comparison.is_script else "task", comparison.task),
            ("workers", str(comparison.workers)),
            ("budget", comparison.budget),
            ("network", comparison.network),
            *goal,
        ]

    @property
    def conditions(self) -> str:
        comparison = self.found
        most = max(len(row.trials) for row in self.measured)
        runs = f" · median of {most} runs (faint lines show each run)" if most > 1 else ""
        workers = counted(comparison.workers, "worker")
        return f"{comparison.task} · {workers} · {comparison.budget} · {comparison.network}{runs}"

    @functools.cached_property
    def race(self) -> Markup | None:
        goal = self.found.goal
        return metric_over_seconds(self.found, goal) if goal and self.measured else None

    @functools.cached_property
    def parts(self) -> list[PageSection]:
        comparison = self.found
        goal = self.found.goal
        labels = comparison.labels
        parts = list[PageSection]()
        if self.measured:
            parts.append(PageSection("table", "Results", figures_table(comparison) + note(measured_note(comparison))))
        if self.measured and goal:
            sent = any(each.bytes for row in self.measured for trial in row.trials for each in trial.evaluations)
            chart = metric_over_bytes(comparison, goal) if sent else note("No data was sent.")
            parts.append(PageSection("bytes", "Communication", chart))
        if self.measured:
            parts.append(PageSection("time", "Time breakdown", time_split(self.measured, labels)))
        entries = [row.entry for row in self.measured]
        winners = [map_of_winners(comparison.predictions, entries, labels)] if comparison.predictions else []
        if predicted := [*winners, *map(note, comparison.prediction_notes())]:
            parts.append(PageSection("map", "Predictions for other networks", concat(predicted)))
        if fates := [(comparison.join_labels(entries), fate) for fate, entries in comparison.fates()]:
            parts.append(PageSection("failures", "If a process fails", html_table(["patterns", "what happens"], fates)))
        if failures := [(labels[row.entry], row.failure) for row in comparison.all_rows if row.failure]:
            parts.append(PageSection("left-out", "Failed or skipped", html_table(["pattern", "reason"], failures)))
        return [*parts, PageSection("settings", "Settings", settings(comparison))]


def figures_table(found: Comparison) -> Markup:
    """Return the results as a sortable HTML table, initially ordered by the time to the goal."""
    goal = found.goal
    leaders = found.advice.leaders
    heads = []
    body = []
    for row in found.ranking:
        speed, sent, memory = (row.spread(name).middle for name in FIGURES)
        label = ", ".join([found.labels[row.entry], *found.unlabeled_options(row)]) + STOPPED * row.stopped
        columns: dict[str, tuple[float | str, str]] = {"pattern": (label, label)}
        if goal:
            columns[f"time to {goal}"] = row.seconds_to(goal).middle, time_to_goal(row, goal)
            end = row.at_end(goal.metric).middle
            columns[f"final {goal.metric}"] = end, format_metric(end) if math.isfinite(end) else "not finite"
        columns |= {"examples/s": (speed, format_count(speed)), "sent per worker": (sent, format_bytes(sent))}
        if not found.is_script:
            columns["step memory"] = memory or math.nan, format_bytes(memory) if memory else "-"
        if found.baseline is not None:
            columns["speedup"] = found.speedup(row), format_speedup(found.speedup(row))
        if found.mixes_devices:
            columns["device"] = row.device, row.device
        heads = list(columns)
        cells = list(columns.values())
        body.append(
            markup("<tr{}>{}</tr>", Markup(' class="first"') if row.entry in leaders else "", concat(_cells(cells)))
        )
    sorted_by = Markup(' aria-sort="ascending"')
    return markup(
        '<div class="scroll" tabindex="0" role="region" aria-label="results"><table class="sortable">'
        "<thead><tr>{}</tr></thead><tbody>{}</tbody></table></div>",
        concat(
            markup('<th scope="col"{}>{}</th>', sorted_by if goal and n == 1 else "", text)
            for n, text in enumerate(heads)
        ),
        concat(body),
    )


def _cells(cells: list[tuple[float | str, str]]) -> Iterator[Markup]:
    for n, (value, text) in enumerate(cells):
        known = isinstance(value, str) or math.isfinite(value)
        tag, kind = ("th", Markup('scope="row"')) if n == 0 else ("td", Markup('class="n"'))
        yield markup('<{} {} data-value="{}">{}</{}>', tag, kind, value if known else "", text, tag)


def time_split(rows: list[Row], labels: Mapping[str, str]) -> Markup:
    names = list(dict.fromkeys(name for row in rows for name in row.time))
    legend = "; ".join(f"{name}: {PARTS_OF_TIME[name]}" for name in names if name in PARTS_OF_TIME)
    shares = [(labels[row.entry], *(format_share(row.time.get(name, 0.0)) for name in names)) for row in rows]
    return (
        note(f"How the workers spent their training time. {legend[:1].upper()}{legend[1:]}.")
        + share_legend(names)
        + share_bars([(labels[row.entry], row.time) for row in rows])
        + markup("<details><summary>Table</summary>{}</details>", html_table(["pattern", *names], shares))
    )


# -- settings --------------------------------------------------------------------------------------------------------


def settings(found: Comparison) -> Markup:
    configs = {row.entry: config for row in found if row.trials and (config := _config(row))}
    parts = list[Markup]()
    if command := reproduce_command(found, configs):
        parts.append(markup("<p>To reproduce this comparison:</p><pre>{}</pre>", command))
    options = Redaction(found.task_options).settings
    given = {"task": found.task, **{f"task: {name}": value for name, value in options.items()}}
    given |= {"workers": found.workers, "network": found.network, "budget": found.budget, **found.settings}
    if found.goal:
        better = "or lower" if found.goal.direction == "min" else "or higher"
        source = "" if found.goal.asked else ", derived from the best pattern's results"
        given["goal"] = f"{found.goal} {better}{source}"
    given["runs per pattern"] = max((len(row.trials) for row in found), default=0)
    parts.append(html_table(["setting", "value"], [(name, _text(value)) for name, value in given.items()]))
    entry_rows = [
        (found.labels[row.entry], row.entry, _text(row.options), ", ".join(t.run_dir for t in row.trials) or "-")
        for row in found.all_rows
    ]
    parts.append(html_table(["pattern", "entry", "options", "run folders"], entry_rows))
    if configs:
        first = next(iter(configs.values()))
        first = {**first, "task": Redaction(first["task"]).settings}
        rows = [(name, _text(value)) for name, value in first.items() if name not in OWN]
        parts.append(
            markup("<details><summary>All run settings</summary>{}</details>", html_table(["setting", "value"], rows))
        )
    return concat(parts)


def _text(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name}={_text(each)}" for name, each in value.items() if each not in ("", {})) or "-"
    if value in (None, "", []):
        return "-"
    return f"{value:.15g}" if isinstance(value, float) else str(value)


def _config(row: Row) -> dict[str, Any]:
    """Return the config of the row's first run, or an empty dict if its run folder was removed."""
    try:
        config: dict[str, Any] = msgspec.to_builtins(RunFolder.open(row.trials[0].run_dir).config(), enc_hook=str)
    except RunFolderError:
        return {}
    return config


def reproduce_command(found: Comparison, configs: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the command that reproduces the comparison, or an empty string if the task was passed as an object."""
    if not found.is_script and any(not config["task"]["target"] for config in configs.values()):
        return ""
    words = ["compare", found.task, "--patterns", ",".join(row.entry for row in found), "--workers", str(found.workers)]
    if found.is_script:
        words += [word for text in found.task_options["metrics"] for word in ("--metric", text)]
    else:
        words += [word for name, value in found.task_options.items() for word in ("-t", f"{name}={value}")]
    for name, value in found.settings.items():
        words += [flag_of(name), _text(value)]
    if found.max_slowdown:
        words += ["--max-slowdown", _text(found.max_slowdown)]
    if found.hosts:
        words += ["--hosts", found.hosts]
    if found.asked_network:
        words += ["--network", found.asked_network]
    if found.goal and found.goal.asked:
        words += ["--target", f"{found.goal.metric}:{found.goal.direction}={found.goal.value!r}"]
    words += ["--rounds", str(max([1, *(len(row.trials) for row in found)]))]
    return weft_command(*words, *(["--", *Redaction(found.task_options["args"]).settings] if found.is_script else []))
