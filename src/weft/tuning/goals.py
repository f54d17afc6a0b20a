"""What a study is after, and which results are better by that. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, cast

import msgspec

from weft.errors import ConfigError, UnknownName

#: Goals beside the task's metrics, as `weft compare` measures them: seconds of training, and bytes sent by a worker.
SECONDS, BYTES = "seconds", "bytes"

Metrics = Mapping[str, float]


class Goal(msgspec.Struct, frozen=True):
    metric: str
    direction: Literal["min", "max"]


def parse_goals(texts: Sequence[str], of_task: Mapping[str, str]) -> list[Goal]:
    """``texts``: "accuracy", "rmse:min"; none: the metric that matters most to the task. ``of_task``: its metrics, and which way each gets better."""
    known = {**of_task, SECONDS: "min", BYTES: "min"}
    goals: dict[str, Goal] = {}
    for text in texts or [next(name for name, direction in known.items() if direction)]:
        metric, _, direction = text.partition(":")
        if metric not in known:
            raise UnknownName.of("goal", metric, known)
        if (direction := direction or known[metric]) not in ("min", "max"):
            raise ConfigError(f"--goal {text}: is more better, or less? Write {metric}:max or {metric}:min.")
        if metric in goals:
            raise ConfigError(f"--goal names {metric} twice: leave one out.")
        goals[metric] = Goal(metric, cast(Literal["min", "max"], direction))
    return list(goals.values())


def costs(metrics: Metrics, goals: Sequence[Goal]) -> tuple[float, ...]:
    """One for each goal; less is better."""
    return tuple(metrics[goal.metric] * (1 if goal.direction == "min" else -1) for goal in goals)


def ranked(results: Mapping[int, Metrics], goals: Sequence[Goal]) -> list[int]:
    """The keys by the first goal, the best first. Ties, as accuracies often have, are broken by the other goals and then by the loss."""
    return sorted(results, key=lambda key: (costs(results[key], goals), results[key].get("loss", 0.0), key))


def pareto_front(results: Mapping[int, Metrics], goals: Sequence[Goal]) -> list[int]:
    """Those that no other beats or equals in every goal, by the first goal. With one goal that is the best one."""
    front: dict[int, tuple[float, ...]] = {}
    for key in ranked(results, goals):
        own = costs(results[key], goals)
        if not any(all(a <= b for a, b in zip(other, own)) for other in front.values()):
            front[key] = own
    return list(front)


def best_of(results: Mapping[int, Metrics], goals: Sequence[Goal], at_least: int) -> list[int]:
    """Whole Pareto fronts, one after the other, until there are enough."""
    chosen: list[int] = []
    while len(chosen) < min(at_least, len(results)):
        chosen += pareto_front({key: each for key, each in results.items() if key not in chosen}, goals)
    return chosen
