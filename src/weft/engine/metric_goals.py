"""The direction in which each of a task's metrics improves."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from weft.errors import TaskError
from weft.task import Task

KNOWN_GOALS: dict[str, Literal["min", "max"]] = {"accuracy": "max", "loss": "min"}


def goals_of(task: Task, metrics: Iterable[str]) -> dict[str, str]:
    """Map each name in ``metrics`` to the direction in which it improves ("min" or "max"), most important first.

    Metrics with no known direction come last and map to "".
    """
    goals: dict[str, str] = dict(task.metric_goals)
    for name, goal in goals.items():
        if goal not in ("min", "max"):
            raise TaskError(f"{type(task).__name__}.metric_goals[{name!r}] is {goal!r}. Use 'min' or 'max'.")
    for name, goal in KNOWN_GOALS.items():
        goals.setdefault(name, goal)
    names = list(metrics)
    for name in names:
        goals.setdefault(name, "")
    return {name: goal for name, goal in goals.items() if name in names}
