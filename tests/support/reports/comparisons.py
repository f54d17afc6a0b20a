"""Builders of comparison results."""

from __future__ import annotations

from typing import Any

import msgspec
from rich.console import Console

from weft.report.measurement import Evaluation, Goal, MeasuredRun
from weft.tools.comparison import table
from weft.tools.comparison.advice import advise, against_baseline
from weft.tools.comparison.results import Comparison, Row


def evaluation(seconds: float, **metrics: float) -> Evaluation:
    return Evaluation(
        step=round(10 * seconds), examples=round(100 * seconds), seconds=seconds, bytes=0, metrics=metrics
    )


def trial(*evaluations: Evaluation, bytes_per_worker: float = 1000.0, waiting: float = 0.1) -> MeasuredRun:
    last = evaluations[-1]
    return MeasuredRun(
        run_dir="",
        steps=last.step,
        examples=last.examples,
        seconds=last.seconds,
        examples_per_s=last.examples / last.seconds,
        bytes_per_worker=bytes_per_worker,
        peak_memory=0,
        time={"compute": 1 - waiting, "communication": 0.0, "waiting": waiting, "data": 0.0},
        evaluations=list(evaluations),
    )


def row(entry: str, *trials: MeasuredRun) -> Row:
    return Row(entry=entry, pattern=entry, trials=list(trials), if_one_dies="the run restarts")


GOAL = Goal(metric="accuracy", direction="max", value=0.9, asked=True)


def learning(seconds: float, end: float = 0.95, sent: int = 1_000_000) -> MeasuredRun:
    """Return a trial with ten evaluations whose accuracy rises linearly to ``end``."""
    steps = range(1, 11)
    known = [evaluation(seconds * k / 10, accuracy=end * k / 10, loss=3.0 - 2.9 * k / 10) for k in steps]
    return trial(*(msgspec.structs.replace(each, bytes=sent * k) for each, k in zip(known, steps)))


def comparison(*rows: Row, **others: Any) -> Comparison:
    known: dict[str, Any] = {"goal": GOAL, "advice": advise(rows, others.get("goal", GOAL))} | others
    return Comparison(
        **{
            "task": "digits",
            "task_options": {},
            "workers": 2,
            "settings": {"epochs": 3.0},
            "budget": "3 epochs, 4,416 examples",
            "network": "this machine",
            "rows": list(rows),
            "folder": "runs/race",
            **known,
        }
    )


def printed(found: Comparison, verbose: bool = False) -> str:
    console = Console(record=True, width=500)
    table.print_comparison(found, console, verbose)
    return console.export_text()


LOCAL = "localsgd:every=3:compress=int8"


def race(seconds, alone_s, **others):
    """Return a comparison in which each entry trains for its ``seconds``, or misses the goal."""
    times = seconds | {"one process": alone_s}
    *rows, baseline = (row(entry, learning(s) if s else learning(10, end=0.5)) for entry, s in times.items())
    advice = against_baseline(advise(rows, GOAL), rows, baseline, GOAL)
    return comparison(*rows, baseline=baseline, advice=advice, **{"asked_network": "20mbit"} | others)
