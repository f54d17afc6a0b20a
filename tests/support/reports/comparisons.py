"""Builders of comparison results."""

from __future__ import annotations

from weft.report.measurement import Evaluation, MeasuredRun
from weft.tools.comparison.results import Row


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
