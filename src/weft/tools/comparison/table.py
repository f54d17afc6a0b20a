"""Terminal output of a comparison: a line per finished run, then the results table and the recommendation."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median

from rich import box
from rich.console import Console, Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from weft.report.formatting import format_count, format_metric, format_metrics, format_share
from weft.report.measurement import Goal, MeasuredRun
from weft.report.status_display import StatusDisplay
from weft.tools.comparison.checks import MBIT
from weft.tools.comparison.folder import PAGE
from weft.tools.comparison.headline import headlines, labeled_advice
from weft.tools.comparison.labels import label_of
from weft.tools.comparison.results import Comparison, Row, Spread, by_time, relative_errors
from weft.tools.comparison.trials import Watcher
from weft.utils.formatting import format_bytes, format_rate, format_seconds
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import counted

MEASURED = (
    "Times and throughput cover training only, without startup, evaluations and checkpoints. Throughput is the total "
    "of all workers."
)
MEMORY = " Step memory is the peak of a step in one worker, without Python and torch."
STOPPED = " (stopped early)"


class ComparisonDisplay(StatusDisplay, Watcher):
    """Live progress of a comparison. If the output is not a terminal, only the finished runs are printed."""

    first_status = "Planning each pattern"
    doing = ""
    left = ""
    labels: Mapping[str, str] = {}

    def on_labels(self, labels: dict[str, str]) -> None:
        self.labels = labels

    def _label(self, entry: str) -> str:
        return self.labels.get(entry) or label_of(entry)  # Weft may add entries after the first round

    def on_begin(self, entry: str, number: int, of: int) -> None:
        self.doing = f"{self._label(entry)} ({number} of {of})"
        self.set_status(self.doing + self.left)

    def on_progress(self, part: float) -> None:
        self.set_status(f"{self.doing}: {format_share(min(1.0, part))}{self.left}")

    def on_eta(self, seconds: float) -> None:
        self.left = f" · about {format_seconds(math.ceil(seconds))} left in total" if seconds > 0 else ""

    def on_trial(self, entry: str, trial: MeasuredRun) -> None:
        trained = f"{format_seconds(trial.seconds)} of training{STOPPED * trial.stopped}"
        self.print(f"{self._label(entry)}: {last_metrics(trial)} after {trained}{self.left}")

    def on_failure(self, entry: str, why: str) -> None:
        self.print(f"{self._label(entry)}: skipped: {why}")

    def on_check(self, entry: str) -> None:
        self.set_status(f"Checking the prediction for {self._label(entry)} at {MBIT} Mbit/s")


def print_comparison(found: Comparison, console: Console, verbose: bool = False) -> None:
    """Print the results, ending with the table, the recommendation and its command.

    ``verbose`` first prints the notes and predictions that are otherwise only on the page.
    """
    if verbose:
        for line in filter(None, [measured_note(found), failure_behavior(found), *prediction_lines(found)]):
            console.print(Text(line))
    for warning in found.warnings:
        console.print(Text(f"warning: {with_page(warning, 'choosing')}"))
    console.print(Text(f"page  {Path(found.folder, PAGE).absolute()}"), soft_wrap=True)
    console.print(render(found))
    if found.advice.command:
        text = "To train, run this command."
        if found.asked_network and not found.advice.use_one_process:
            text = "To train on your own machines, replace --workers with --hosts in this command."
        console.print(Text(f"{text}\n{found.advice.command}"), soft_wrap=True)


def render(found: Comparison) -> RenderableType:
    title = Text(f"\n{found.task} · {found.workers} workers · {found.budget} · {found.network}", style="bold")
    answers = Text("\n".join(["", *headlines(found)]), style="bold")
    return Group(title, results_table(found), answers, Text(labeled_advice(found)))


def results_table(found: Comparison) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
    table.add_column("pattern", overflow="fold")
    rows = [(row, cells(found, row)) for row in found.ranking]
    if rows:
        for name in rows[0][1]:
            table.add_column(name, justify="right", no_wrap=True)
    for row, texts in rows:
        lines = [found.labels[row.entry], *found.unlabeled_options(row)]
        if row.stopped:
            lines.append("(stopped)")
        lines += [f"on {row.device}"] if row.device and found.mixes_devices else []
        style = "bold green" if row.entry in found.advice.leaders else ""
        table.add_row(Text("\n ".join(lines)), *texts.values(), style=style)
    return table


def measured_note(found: Comparison) -> str:
    basis = "time to the goal" if found.goal else "throughput"
    text = MEASURED
    if found.baseline is not None:
        text += f" The speedup compares the {basis} with that of one {found.worker_noun}."
    if not found.is_script:
        text += MEMORY
    return text


def prediction_lines(found: Comparison) -> Iterator[str]:
    """Yield lines that name the predicted winner by link speed and worker count. Measured times take precedence."""
    predictions = found.predictions
    for mbit in dict.fromkeys(each.mbit for each in predictions):
        first = dict[str, list[int]]()
        for workers in dict.fromkeys(each.workers for each in predictions):
            there = [each for each in predictions if (each.mbit, each.workers) == (mbit, workers)]
            if there:
                first.setdefault(by_time(there)[0].entry, []).append(workers)
        yield f"Predicted fastest at {format_rate(mbit * 1e6 / 8)}: " + "; ".join(
            f"{found.labels[entry]} with {', '.join(map(str, workers))} workers" for entry, workers in first.items()
        )
    yield from found.prediction_notes()
    if off := relative_errors(predictions):
        over = f"short runs at {MBIT} Mbit/s" if not found.asked_network else "the runs above"
        count = counted(len(off), "prediction")
        yield f"Checked {count} against {over}: the median error was {format_share(median(off))}."


def last_metrics(trial: MeasuredRun) -> str:
    if not trial.evaluations:
        return f"{format_count(trial.examples_per_s)} examples/s"
    return format_metrics(trial.evaluations[-1].metrics)


def cells(found: Comparison, row: Row) -> dict[str, str]:
    """Return the row's cells by column header."""
    goal = found.goal
    time = row.time
    memory = row.spread("peak_memory").middle
    texts = dict[str, str]()
    if goal:
        texts[f"time to\n{goal.value:.4g}"] = time_to_goal(row, goal)
    if found.baseline is not None:
        texts["speed-\nup"] = format_speedup(found.speedup(row))
    if goal:
        name = textwrap.fill(goal.metric.replace("_", " "), 10).replace(" ", "_")
        texts[escape(f"final\n{name}")] = format_metric(row.at_end(goal.metric).middle)
    texts["examples\nper sec"] = format_count(row.spread("examples_per_s").middle)
    texts["sent\nper\nworker"] = format_bytes(row.spread("bytes_per_worker").middle)
    if not found.is_script:
        texts["step\nmemory"] = format_bytes(memory) if memory else "-"
    shares = (f"{100 * time.get(name, 0.0):.0f}" for name in ("compute", "communication", "waiting"))
    return texts | {"compute/\ncomm./\nwait (%)": "/".join(shares)}


def format_speedup(speedup: float) -> str:
    if math.isnan(speedup):
        return "-"
    return f"{speedup:.2f}x" if speedup < 10 else f"{speedup:.0f}x"


def time_to_goal(row: Row, goal: Goal) -> str:
    """Format the row's time to the goal, or a lower bound if it was stopped before it got there."""
    if row.stopped and row.trials[-1].evaluations and not math.isfinite(row.seconds_to(goal).middle):
        return f"> {format_seconds(row.trials[-1].evaluations[-1].seconds)}"
    return with_spread(row.seconds_to(goal))


def with_spread(spread: Spread) -> str:
    """Format the median time and its variation across runs, as in "2.1 s ±8%".

    The percentage is half the difference between the slowest and fastest run, relative to the median.
    """
    if not math.isfinite(spread.middle):
        return "not reached"
    half = (spread.high - spread.low) / 2 / spread.middle if spread.middle else 0.0
    text = format_seconds(spread.middle)
    return f"{text} ±{100 * half:.0f}%" if half and math.isfinite(half) else text


def failure_behavior(found: Comparison) -> str:
    """Describe what happens under each pattern when a process fails."""
    return "\n".join(
        f"If a process fails under {found.join_labels(entries)}: {fate}." for fate, entries in found.fates()
    )
