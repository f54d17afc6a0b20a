"""Terminal output of a comparison: a line per finished run, then the results table and the recommendation."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import median

from rich import box
from rich.console import Console, Group, RenderableType
from rich.status import Status
from rich.table import Table
from rich.text import Text

from weft.comparison.checks import MBIT
from weft.comparison.results import Comparison, Row, Spread, format_link, relative_errors
from weft.comparison.trials import Watcher
from weft.report.formatting import format_bytes, format_count, format_metric, format_seconds, format_share
from weft.report.measurement import Goal, Trial

MEASURED = (
    "Times and throughput cover training only, without startup, evaluations and checkpoints. Step memory is the peak "
    "of a step in one worker, without Python and torch. Throughput is the total of all workers."
)
STOPPED = " (stopped early)"
ENTRY_WIDTH = 26  # longer entries get their options on a second line


class Live(Watcher):
    """Live progress of a comparison. If the output is not a terminal, only the finished runs are printed."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.status = Status("Planning each pattern", console=console)
        self.doing = ""

    def __enter__(self) -> Live:
        self.status.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self.status.stop()

    def on_begin(self, entry: str, number: int, of: int) -> None:
        self.doing = f"{entry}, {number} of {of}"
        self.status.update(self.doing)

    def on_progress(self, part: float) -> None:
        self.status.update(f"{self.doing}: {format_share(min(1.0, part))}")

    def on_trial(self, entry: str, trial: Trial) -> None:
        trained = f"{format_seconds(trial.seconds)} of training{STOPPED * trial.stopped}"
        self._say(f"{entry}: {last_metrics(trial)} after {trained}")

    def on_failure(self, entry: str, why: str) -> None:
        self._say(f"{entry}: skipped: {why}")

    def on_warning(self, text: str) -> None:
        self._say(f"warning: {text}")

    def on_check(self, entry: str) -> None:
        self.status.update(f"Checking the prediction for {entry} at {MBIT} Mbit/s")

    def _say(self, text: str) -> None:
        self.console.print(text, markup=False, highlight=False)


def render(found: Comparison) -> RenderableType:
    goal = found.goal
    title = Text(f"\n{found.task} · {found.workers} workers · {found.budget} · {found.network}", style="bold")
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
    table.add_column("pattern", overflow="fold", min_width=min(16, max(len(row.entry) for row in found)))
    for name in column_headers(goal):
        table.add_column(name, justify="right", no_wrap=True)
    for row in found:
        if row.trials:
            style = "bold green" if row.entry in found.advice.leaders else ""
            entry = row.entry.replace(":", ":\n ", 1) if len(row.entry) > ENTRY_WIDTH else row.entry
            table.add_row(entry + f"\n{STOPPED}" * row.stopped, *cells(row, goal), style=style)
    parts: list[RenderableType] = [title, Text(), table, Text(), Text(MEASURED), Text(failure_behavior(found))]
    parts += [Text(f"warning: {text}") for text in found.warnings]
    parts += [Text(line) for line in prediction_lines(found)]
    return Group(*parts, Text(f"\n{found.advice.text}", style="bold"), *winner_line(found))


def prediction_lines(found: Comparison) -> Iterator[str]:
    """Yield lines that name the predicted winner by link speed and worker count. Measured times take precedence."""
    predictions = found.predictions
    for mbit in dict.fromkeys(each.mbit for each in predictions):
        first = dict[str, list[int]]()
        for workers in dict.fromkeys(each.workers for each in predictions):
            there = [each for each in predictions if (each.mbit, each.workers) == (mbit, workers)]
            if there:
                first.setdefault(min(there, key=lambda each: each.known).entry, []).append(workers)
        yield f"Predicted fastest at {format_link(mbit)}: " + ", ".join(
            f"{entry} with {', '.join(map(str, workers))} workers" for entry, workers in first.items()
        )
    yield from found.prediction_notes()
    if off := relative_errors(predictions):
        over = f"short runs at {MBIT} Mbit/s" if not found.asked_network else "the runs above"
        count = f"{len(off)} prediction{'s' * (len(off) != 1)}"
        yield f"Checked {count} against {over}: the median error was {format_share(median(off))}."


def winner_line(found: Comparison) -> list[RenderableType]:
    """Return a line with the validation metrics of the winner, or of both patterns in a tie."""
    results = [f"{entry}: validation {last_metrics(found[entry].trials[-1])}" for entry in found.advice.leaders]
    label = "tied" if found.advice.is_close else "winner"
    return [Text(f"\n{label}  {'; '.join(results)}")] if results else []


def last_metrics(trial: Trial) -> str:
    return "  ".join(f"{name} {format_metric(value)}" for name, value in trial.evaluations[-1].metrics.items())


def column_headers(goal: Goal | None) -> list[str]:
    to, metric = (f"{goal.value:.4g}", goal.metric) if goal else ("goal", "loss")
    return [
        f"time to\n{to}",
        f"final\n{metric}",
        "examples\nper sec",
        "sent\nper\nworker",
        "step\nmemory",
        "compute/\ncomm./\nwait (%)",
    ]


def cells(row: Row, goal: Goal | None) -> list[str]:
    time = row.time
    return [
        time_to_goal(row, goal) if goal else "",
        format_metric(row.at_end(goal.metric if goal else "loss").middle),
        format_count(row.spread("examples_per_s").middle),
        format_bytes(row.spread("bytes_per_worker").middle),
        format_bytes(row.spread("peak_memory").middle) if row.spread("peak_memory").middle else "-",
        "/".join(f"{100 * time.get(name, 0.0):.0f}" for name in ("compute", "communication", "waiting")),
    ]


def time_to_goal(row: Row, goal: Goal) -> str:
    """Format the row's time to the goal, or a lower bound if it was stopped before it got there."""
    if row.stopped and not math.isfinite(row.seconds_to(goal).middle):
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
    return "\n".join(f"If a process fails under {', '.join(entries)}: {fate}." for fate, entries in found.fates())
