"""The goal of a comparison: the user's ``--target``, or a default derived from the best pattern."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import cast

from weft.errors import ConfigError
from weft.report.measurement import Direction, Goal
from weft.tools.comparison.noise import metric_noise
from weft.tools.comparison.results import Row, Spread

NEAR = 0.1  # the default goal falls short of the best value by this fraction of the best pattern's progress
NEAR_FINAL = 0.02  # or by this fraction of the value itself, if it was measured only once
MIN_PROGRESS = 2.5  # in multiples of the metric's noise; a gain that does not last must be twice as large
STEADY_RISES = 4


def parse_target(text: str) -> tuple[str, str, float]:
    """Parse "rmse:min=0.2" into ("rmse", "min", 0.2). The direction is empty if it is omitted."""
    if not isinstance(text, str):
        raise ConfigError(f"target={text!r} is invalid. Use a string such as 'accuracy=0.95' or 'rmse:min=0.2'.")
    name, equals, value = text.partition("=")
    metric, _, direction = name.strip().partition(":")
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    example = "Write accuracy=0.95, for example, or rmse:min=0.2 to specify that lower is better."
    if not equals or not metric:
        raise ConfigError(f"--target {text!r} is not of the form METRIC=VALUE. {example}")
    if not math.isfinite(number):
        raise ConfigError(f"--target {text!r} is invalid, because {value!r} is not a finite number. {example}")
    if direction not in ("", "min", "max"):
        raise ConfigError(f"--target {text!r} is invalid, because {direction!r} is neither min nor max. {example}")
    return metric, direction, number


def goal_from_target(target: tuple[str, str, float], known: Mapping[str, str]) -> Goal:
    """Return the goal for a parsed ``--target``. Raise ConfigError if it does not fit the task's metrics.

    ``known`` maps each of the task's metrics to "min" or "max", or to an empty string if the task declares no
    direction.
    """
    metric, direction, value = target
    if metric not in known:
        raise ConfigError(
            f"--target {metric}={value:g}: the task does not measure {metric!r}. Choose from: {', '.join(known)}."
        )
    if not (direction or known[metric]):
        raise ConfigError(
            f"--target {metric}={value:g} does not say whether higher or lower is better. Write "
            f"{metric}:max={value:g} or {metric}:min={value:g}, or declare the direction in the task with "
            f"metric_goals = {{{metric!r}: 'max'}}."
        )
    if direction and known[metric] not in ("", direction):
        raise ConfigError(
            f"--target {metric}:{direction}={value:g} contradicts the task, whose metric_goals say that "
            f"{'lower' if known[metric] == 'min' else 'higher'} is better. Write {metric}={value:g}, or change the "
            "task's metric_goals."
        )
    return Goal(metric=metric, direction=cast(Direction, direction or known[metric]), value=value, asked=True)


def derive_goal(rows: Sequence[Row], known: Mapping[str, str]) -> Goal | None:
    """Return the default goal, which is slightly easier than the best value that any pattern reached.

    The goal uses the task's main metric. Only the best pattern sets it, so a pattern that diverges cannot make it
    easier. Return None if no pattern has a finite value for the metric.
    """
    metric = next((name for name, direction in known.items() if direction), "loss")
    direction = cast(Direction, known.get(metric) or "min")
    goal = Goal(metric=metric, direction=direction, value=math.nan, asked=False)
    if not (measured := [row for row in rows if math.isfinite(row.best(goal).middle)]):
        return None
    leader = max(measured, key=lambda row: goal.sign * row.best(goal).middle)
    best = leader.best(goal).middle
    if all(len(curve) == 1 for curve in leader.curves(metric)):
        return Goal(metric=metric, direction=direction, value=best - goal.sign * NEAR_FINAL * abs(best), asked=False)
    first = Spread.of(curve[0] for curve in leader.curves(metric)).middle
    return Goal(metric=metric, direction=direction, value=best - NEAR * (best - first), asked=False)


def _gains(rows: Sequence[Row], goal: Goal) -> list[list[float]]:
    """Return, for each trial, how much the goal's metric had improved at each evaluation since the first one.

    Trials with fewer than two evaluations are left out.
    """
    curves = (curve for row in rows for curve in row.curves(goal.metric) if len(curve) > 1)
    return [[goal.sign * (value - first) for value in later] for first, *later in curves]


def is_meaningless(rows: Sequence[Row], goal: Goal) -> bool:
    """Return True if the goal was chosen automatically and no trial improved on its first evaluation beyond noise.

    The time to reach such a goal says nothing about how fast a pattern learns.
    """
    trials = _gains(rows, goal)
    noise = metric_noise(rows, goal)
    return not goal.asked and bool(trials) and not any(_exceeds_noise(gains, noise) for gains in trials)


def _exceeds_noise(gains: list[float], noise: float) -> bool:
    # A pretrained model learns most before its first evaluation, and then gains little, but steadily.
    is_steady = gains == sorted(gains) and len({gain for gain in gains if gain > 0}) >= STEADY_RISES
    lasting = max(median(gains[len(gains) // 2 :]), max(gains) / 2)
    return lasting > (1 if is_steady else MIN_PROGRESS) * noise


def goal_warnings(rows: Sequence[Row], goal: Goal | None) -> list[str]:
    """Return warnings if the metric got worse or never improved, or if every trial met the goal right away."""
    if goal is None:
        return []
    warnings = []
    gains = _gains(rows, goal)
    if gains and all(each[-1] < 0 for each in gains):
        warnings.append(
            f"The validation {goal.metric} got worse: every pattern ended worse than at its first evaluation. "
            "The model may be overfitting or diverging. Train for fewer steps or lower the learning rate."
        )
    if noisy := [row.entry for row in rows if row.trials and row.seconds_to_settle(goal)]:
        warnings.append(
            f"{', '.join(noisy)} missed {goal} again after reaching it, so the times to the goal are uncertain. "
            "Evaluate on more data, or compare the final values."
        )
    firsts = [curve[0] for row in rows for curve in row.curves(goal.metric)]
    if is_meaningless(rows, goal):
        warnings.append(
            f"No pattern improved {goal.metric} by more than its noise, so the times say nothing about learning."
        )
    elif firsts and (gains or goal.asked) and all(map(goal.is_reached, firsts)):
        remedy = "Set a harder --target" if goal.asked else "Train for more steps"
        warnings.append(
            f"Every pattern reached {goal} at its first evaluation, so the times say nothing about learning. {remedy}."
        )
    return warnings
