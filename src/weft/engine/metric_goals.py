"""The names of a task's metrics, and the direction in which each improves.

The sums and metrics of a named validation set are called "set/name". The metric "loss" is then the first set's.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Literal, TypeVar

from weft.errors import TaskError
from weft.task import Task

KNOWN_GOALS: dict[str, Literal["min", "max"]] = {"accuracy": "max", "loss": "min"}
NO_VALIDATION = "the task's data() returns no validation set"

# The entries of ``Task.evaluate`` that are not sums have these empty shapes among those of the sums.
NO_LOSS = (0,)  # "loss": None
PER_EXAMPLE = (0, 0)  # weft.PerExample

T = TypeVar("T")


def qualified(set_name: str, values: Mapping[str, T]) -> dict[str, T]:
    """Prefix the keys with the name of their validation set, if it has one."""
    return {f"{set_name}/{name}" if set_name else name: value for name, value in values.items()}


def by_set(sums: Mapping[str, T]) -> dict[str, dict[str, T]]:
    """Undo ``qualified`` for the sums of all sets. Each set has a loss, so a plain "loss" means one unnamed set."""
    if "loss" in sums:
        return {"": dict(sums)}
    sets: dict[str, dict[str, T]] = {}
    for key, value in sums.items():
        set_name, _, name = key.partition("/")
        sets.setdefault(set_name, {})[name] = value
    return sets


def declares_no_loss(shapes: Mapping[str, tuple[int, ...]]) -> bool:
    """Return True if ``Task.evaluate`` returns ``"loss": None``, so that ``loss`` may not work in eval mode."""
    return any(of_set["loss"] == NO_LOSS for of_set in by_set(shapes).values())


def of_first_set(metrics: Mapping[str, T], sums: Mapping[str, object]) -> dict[str, T]:
    """Return the entries of ``metrics`` that belong to the first of the validation sets with these ``sums``."""
    others = tuple(f"{set_name}/" for set_name in by_set(sums))[1:]
    return {name: value for name, value in metrics.items() if not name.startswith(others)}


def goals_of(task: Task, metrics: Iterable[str], sets: Collection[str] = ()) -> dict[str, str]:
    """Map each name in ``metrics`` to the direction in which it improves ("min" or "max"), most important first.

    Metrics with no known direction come last and map to "". A goal applies to all of the named validation ``sets``,
    unless it names one.
    """
    goals: dict[str, str] = dict(task.metric_goals)
    for name, goal in goals.items():
        if goal not in ("min", "max"):
            raise TaskError(f"{type(task).__name__}.metric_goals[{name!r}] is {goal!r}. Use 'min' or 'max'.")
    for name, goal in KNOWN_GOALS.items():
        goals.setdefault(name, goal)
    directions: dict[str, str] = {}
    for name, goal in goals.items():
        for key in (name, *(f"{set_name}/{name}" for set_name in sets if set_name)):
            directions.setdefault(key, goals.get(key, goal))
    names = list(metrics)
    for name in names:
        directions.setdefault(name, "")
    return {name: goal for name, goal in directions.items() if name in names}
