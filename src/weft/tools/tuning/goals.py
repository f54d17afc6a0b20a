"""The goals of a study, and pure functions that rank results by them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

import msgspec

from weft.errors import ConfigError, UnknownName
from weft.report.measurement import Direction

#: Goals in addition to the task's metrics, measured as in `weft compare`: training time, and bytes sent per worker.
SECONDS = "seconds"
BYTES = "bytes"

Metrics = Mapping[str, float]


class Objective(msgspec.Struct, frozen=True):
    metric: str
    direction: Direction


def parse_goals(texts: Sequence[str], of_task: Mapping[str, str]) -> list[Objective]:
    """Parse goals such as "accuracy" or "rmse:min". The default is the task's first metric that has a direction.

    ``of_task`` maps the task's metrics to the direction in which they improve.
    """
    known = {**of_task, SECONDS: "min", BYTES: "min"}
    goals: dict[str, Objective] = {}
    for text in texts or [next(name for name, direction in known.items() if direction)]:
        metric, _, direction = text.partition(":")
        if metric not in known:
            raise UnknownName.of("goal", metric, known)
        if (direction := direction or known[metric]) not in ("min", "max"):
            raise ConfigError(
                f"--goal {text} does not say whether higher or lower is better. Write {metric}:max or {metric}:min."
            )
        if metric in goals:
            raise ConfigError(f"--goal lists {metric} twice. Remove one.")
        goals[metric] = Objective(metric, cast(Direction, direction))
    return list(goals.values())


def costs(metrics: Metrics, goals: Sequence[Objective]) -> tuple[float, ...]:
    """Return one cost per goal, signed so that lower is better."""
    return tuple(metrics[goal.metric] * (1 if goal.direction == "min" else -1) for goal in goals)


def ranked(results: Mapping[int, Metrics], goals: Sequence[Objective]) -> list[int]:
    """Return the keys of ``results``, ordered from best to worst by the first goal.

    Ties are broken by the other goals, and then by the loss.
    """
    return sorted(results, key=lambda key: (costs(results[key], goals), results[key].get("loss", 0.0), key))


def pareto_front(results: Mapping[int, Metrics], goals: Sequence[Objective]) -> list[int]:
    """Return the keys of the Pareto-optimal results, ordered from best to worst by the first goal.

    If several results are equal in every goal, only one of them is included.
    """
    front: dict[int, tuple[float, ...]] = {}
    for key in ranked(results, goals):
        candidate = costs(results[key], goals)
        if not any(all(a <= b for a, b in zip(other, candidate)) for other in front.values()):
            front[key] = candidate
    return list(front)


def best_of(results: Mapping[int, Metrics], goals: Sequence[Objective], at_least: int) -> list[int]:
    """Return the keys of the best results, taking one whole Pareto front at a time.

    Fronts are added until ``at_least`` keys are chosen or no results remain, so the list may be longer than
    ``at_least``.
    """
    chosen: list[int] = []
    while len(chosen) < min(at_least, len(results)):
        chosen += pareto_front({key: each for key, each in results.items() if key not in chosen}, goals)
    return chosen
