"""What the patterns race for: what the user asked for, or else a level that the best of them comes to."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

from weft.comparison.results import Direction, Goal, Row
from weft.errors import ConfigError

NEAR = 0.1  # of the way from the worst of first evaluations to the best end, where the goal lies if nobody sets it


def parse_target(text: str) -> tuple[str, str, float]:
    """ "rmse:min=0.2" -> ("rmse", "min", 0.2); without a direction that is ""."""
    if not isinstance(text, str):
        raise ConfigError(f"target={text!r} is no text: write 'accuracy=0.95', or 'rmse:min=0.2'.")
    name, equals, value = text.partition("=")
    metric, _, direction = name.strip().partition(":")
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if not equals or not metric or not math.isfinite(number) or direction not in ("", "min", "max"):
        raise ConfigError(
            f"--target {text!r} is not of the form METRIC=VALUE: write accuracy=0.95, or, with the direction that is better, rmse:min=0.2."
        )
    return metric, direction, number


def asked_goal(target: tuple[str, str, float], known: Mapping[str, str]) -> Goal:
    """``known``: the task's metrics, and which way each gets better."""
    metric, direction, value = target
    if metric not in known:
        raise ConfigError(
            f"--target {metric}={value:g}: the task does not measure {metric!r}. Possible: {', '.join(known)}."
        )
    if not (direction or known[metric]):
        raise ConfigError(
            f"--target {metric}={value:g}: is more better, or less? Write {metric}:max={value:g} or {metric}:min={value:g}; a task says it "
            f"once for all with metric_goals = {{{metric!r}: 'max'}}."
        )
    if direction and known[metric] not in ("", direction):
        raise ConfigError(
            f"--target {metric}:{direction}={value:g}: by the task, {metric}:{known[metric]} is better. Write {metric}={value:g}, or change its metric_goals."
        )
    return Goal(metric=metric, direction=cast(Direction, direction or known[metric]), value=value, asked=True)


def implied_goal(rows: Sequence[Row], known: Mapping[str, str]) -> Goal | None:
    """Nearly the best end that any of them came to, by the metric that matters most; None: nothing was measured."""
    metric = next((name for name, direction in known.items() if direction), "loss")
    direction = cast(Direction, known.get(metric) or "min")
    ends = [end for row in rows if math.isfinite(end := row.at_end(metric).middle)]
    begins = [
        t.evaluations[0].metrics[metric] for row in rows for t in row.trials if metric in t.evaluations[0].metrics
    ]
    if not ends or not begins:
        return None
    best, worst = (max(ends), min(begins)) if direction == "max" else (min(ends), max(begins))
    return Goal(metric=metric, direction=direction, value=best - NEAR * (best - worst), asked=False)


def about_easy_goal(rows: Sequence[Row], goal: Goal | None) -> list[str]:
    """A warning if every run had reached what was asked for when it was first evaluated."""
    firsts = [trial.evaluations[0].metrics for row in rows for trial in row.trials]
    if goal is None or not goal.asked or not firsts:
        return []
    if not all(goal.is_reached(metrics.get(goal.metric, math.nan)) for metrics in firsts):
        return []
    return [
        f"All had come to {goal} at their first evaluation, so the times say nothing of how well they learn: set a harder --target."
    ]
