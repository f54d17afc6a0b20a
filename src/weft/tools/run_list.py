"""The listing of `weft runs`."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from weft.clusters.agents.kept_copy import copies_folder
from weft.errors import RunFolderError
from weft.events import BestPayload, Event
from weft.report.formatting import format_metric
from weft.report.history import History, StepSeries
from weft.report.html import OUTCOMES, read_plan
from weft.scripts.metrics import direction_of, main_metric
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import CONFIG, EVENTS, ORIGIN, PLAN, RunFolder
from weft.utils.disk_usage import size_of
from weft.utils.formatting import format_bytes

KINDS = ("plan", "resumed", "restarted", "eval", "log", "best", "finished", "stopped", "failed")


@dataclass
class ListedRun:
    """One row of the listing. The fields are the keys of its JSON."""

    run_dir: str
    bytes: int
    status: str = "damaged"
    task: str = ""
    pattern: str = ""
    workers: int | None = None
    step: int | None = None
    total_steps: int | None = None
    metric: str = ""
    best: float | None = None
    loss: float | None = None  # the lowest validation loss, by which runs with different metrics can be compared
    started_at: float | None = None
    error: str = ""


def is_run(path: Path) -> bool:
    """Recognize a run even if it has lost a file. One file is not enough, because models also have a config.json."""
    return sum(os.path.isfile(path / name) for name in (CONFIG, EVENTS, ORIGIN, PLAN)) > 1


def list_runs(root: Path) -> tuple[list[ListedRun], list[Path]]:
    """Return the runs in ``root``, oldest first, and the subfolders that hold more runs, such as studies."""
    if not root.is_dir() and root != Path("runs"):  # the first run creates that one
        raise RunFolderError(f"There is no folder {str(root)!r}. Name the folder that contains your runs.")
    paths = [root] if is_run(root) else sorted(root.glob("*"))
    runs = sorted(map(_read_run, filter(is_run, paths)), key=lambda run: run.started_at or math.inf)
    return runs, [path for path in paths if not is_run(path) and any(map(is_run, path.glob("*/")))]


def list_copies(root: Path) -> list[ListedRun]:
    """Return the copies that this machine keeps of runs on other hosts, unless listing ``root`` shows them."""
    copies = copies_folder()
    return list_runs(copies)[0] if copies.is_dir() and not root.absolute().is_relative_to(copies) else []


def _read_run(path: Path) -> ListedRun:
    run = ListedRun(str(path), size_of(path.resolve()))
    folder = RunFolder(path)
    try:
        config = folder.config()
        run.task = config.task.name
        run.pattern = config.pattern_name
        run.workers = config.workers
        plan = read_plan(folder)
        if plan and plan.steps:
            run.total_steps = plan.steps

        writer = folder.writer()  # before the events, or a run that ends in between would seem to have crashed
        events = list(_skim(folder.events)) if folder.events.exists() else []
        history = History(events)
        run.started_at = history.started_at
        run.step = (folder.result() or {}).get("steps", history.step)
        run.metric, run.best = _best_metric(history, events)
        run.loss = min(filter(math.isfinite, history.evals.get("loss", StepSeries()).values), default=None)
        run.status = OUTCOMES[history.outcome(writer)]
    except Exception as error:  # payloads are not validated, so damage can raise anything
        run.error = str(error)
    return run


def _skim(path: Path) -> Iterator[Event]:
    """Yield the events of ``KINDS``, and the last "ticks" event between them. Decoding the rest would be slow."""
    prefixes = tuple(f'{{"kind":"{kind}"'.encode() for kind in KINDS)
    lines = [b""]  # the last element is the place of the latest "ticks" event
    with path.open("rb") as file:
        for line in file:
            if line.startswith(b'{"kind":"ticks"') and line.endswith(b"\n"):
                lines[-1] = line
            elif line.startswith(prefixes):
                lines += [line, b""]
    return (decode_json(line, Event) for line in lines if line.endswith(b"\n"))


def _best_metric(history: History, events: Sequence[Event]) -> tuple[str, float | None]:
    """Return the name and best value of the metric of --keep-best, a script's main metric, or the validation loss."""
    kept = history.latest(BestPayload)
    if kept:
        return kept["metric"], kept["metrics"][kept["metric"]]
    metric = main_metric(history.logged) or "loss"
    direction = direction_of(metric)
    for event in events:
        if event.kind == "best":  # a rollback may have undone its value
            metric = event.values["metric"]
            direction = event.values["direction"]
    values = (history.logged | history.evals).get(metric, StepSeries()).values
    choose = max if direction == "max" else min
    return metric, choose(filter(math.isfinite, values), default=None)


def format_runs(runs: Sequence[ListedRun]) -> str:
    """Format a table that never wraps or shortens a path, so that it can be copied and searched."""
    rows = [("run", "status", "task", "pattern", "steps", "best", "size", "started")]
    for run in runs:
        steps = "/".join(str(count) for count in (run.step, run.total_steps) if count is not None)
        best = "" if run.best is None else f"{run.metric} {format_metric(run.best)}"
        if run.metric != "loss" and run.loss is not None:
            best += f", loss {format_metric(run.loss)}"
        started = time.strftime("%Y-%m-%d %H:%M", time.localtime(run.started_at)) if run.started_at else ""
        rows.append((run.run_dir, run.status, run.task, run.pattern, steps, best, format_bytes(run.bytes), started))
    widths = [max(map(len, column)) for column in zip(*rows)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
