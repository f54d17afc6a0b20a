"""The text and table rows of a study, shared by the terminal and the HTML page."""

from __future__ import annotations

import re
import statistics
from collections import Counter

from weft.errors import normalize_cause
from weft.report.formatting import format_metric
from weft.tools.tuning.goals import BYTES, SECONDS
from weft.tools.tuning.results import Study, Trial
from weft.tools.tuning.space import shown_value
from weft.utils.formatting import format_bytes, format_seconds


def format_goal(metric: str, value: float) -> str:
    if metric == SECONDS:
        return format_seconds(value)
    if metric == BYTES:
        return format_bytes(value)
    return format_metric(value)


def format_params(trial: Trial) -> str:
    return " ".join(f"{name}={shown_value(name, value)}" for name, value in trial.params.items())


def title(study: Study) -> str:
    states = Counter(trial.state for trial in study.searched)
    counts = ", ".join(f"{count} {state}" for state, count in sorted(states.items())) or "no trials yet"
    return f"{re.split('[:/]', study.definition.request.task)[-1]}: {counts}"


def columns(study: Study) -> list[str]:
    definition = study.definition
    return ["trial", *(each.name for each in definition.space), *(g.metric for g in definition.goals), "steps", "state"]


def rows(study: Study) -> list[list[str]]:
    """Return the table rows in the order of ``study.ranking``."""
    front = {trial.number for trial in study.front}
    goals = study.definition.goals
    best = "front" if len(goals) > 1 else "best"

    def status(trial: Trial) -> str:
        state = best if trial.number in front else trial.state
        return f"{state}, resumed" if trial.killed else state

    return [
        [
            str(trial.number),
            *(shown_value(each.name, trial.params.get(each.name, "-")) for each in study.definition.space),
            *(_with_spread(study, trial, goal.metric) for goal in goals),
            str(trial.steps) if trial.results else "",
            status(trial),
        ]
        for trial in study.ranking
    ]


def _with_spread(study: Study, trial: Trial, metric: str) -> str:
    if trial.number in study.finalists and len(values := study.over_seeds(trial, metric)) > 1:
        spread = statistics.stdev(values)
        deviation = format_goal(metric, spread) if metric in (SECONDS, BYTES) else f"{spread:.2g}"
        return f"{format_goal(metric, statistics.fmean(values))} ± {deviation}"
    return format_goal(metric, trial.metrics[metric]) if trial.results else "-"


def remarks(study: Study) -> list[str]:
    """Return the notes to print below the results table.

    There is one line for each cause of failure. If several trials are finalists, a last line says whether the lead of
    the best one exceeds the noise between seeds, or how to find that out.
    """
    failed: dict[str, list[Trial]] = {}
    for trial in study.trials:
        if trial.failure:
            failed.setdefault(normalize_cause(trial.failure), []).append(trial)
    lines = [f"{len(same)} failed (first: trial {same[0].number}): {same[0].failure}" for same in failed.values()]
    if len(study.finalists) < 2:
        return lines
    metric = study.definition.goals[0].metric
    (first, second, *_) = study.finalists
    a, b = (study.over_seeds(study.trials[number], metric) for number in (first, second))
    if len(a) == 1:
        return [
            *lines,
            "Each result comes from one seed. Use --seeds 3 to repeat the finalists and estimate the noise.",
        ]
    error = ((statistics.variance(a) + statistics.variance(b)) / len(a)) ** 0.5
    verdict = "exceeds" if abs(statistics.fmean(a) - statistics.fmean(b)) > 2 * error else "is within"
    return [
        *lines,
        f"Finalists show the mean ± standard deviation of {len(a)} seeds. The lead of trial {first} over "
        f"trial {second} in {metric} {verdict} the noise (two standard errors).",
    ]


def winners(study: Study) -> list[tuple[str, str]]:
    """Return a (summary, command) pair for the best trial, or for each trial on the Pareto front.

    The command reproduces the trial with `weft run`.
    """
    goals = study.definition.goals
    label = "best" if len(goals) == 1 else "on the Pareto front"
    seed = f" with seed {study.definition.seed}" if study.definition.seeds > 1 else ""

    def figures(trial: Trial) -> str:
        return ", ".join(f"{goal.metric} {format_goal(goal.metric, trial.metrics[goal.metric])}" for goal in goals)

    return [(f"{label}: trial {trial.number}, {figures(trial)}{seed}", study.command(trial)) for trial in study.front]
