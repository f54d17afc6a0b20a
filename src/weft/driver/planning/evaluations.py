"""For a run that watches a held-out metric: how often it evaluates, and what its plan says of that."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from weft.config import Config
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, Criterion, criteria_of, parse_criterion

EVALUATIONS = 20  # of a run that has fewer epochs


def with_evaluations(config: Config, facts: Facts, pattern: Pattern, total: int) -> tuple[Config, list[str]]:
    """``config`` with a period of evaluations where it needs one, and lines for the plan. Raises ConfigError for a metric that cannot be watched."""
    keep, stop = criteria_of(config, pattern.metric_goals(facts))
    if not (keep or stop or facts.schedule_metric):
        return config, []
    every = config.eval_every or eval_interval(config, facts, pattern, total)
    how = "" if config.eval_every else ", chosen for this run's length; --eval-every sets another period"
    said = {"evaluation": f"every {every} step{'s' * (every != 1)}{how}"}
    if keep:
        said["best"] = (
            f"the checkpoint with the {'highest' if keep.direction == 'max' else 'lowest'} {keep.metric} is kept, too"
        )
    if stop:
        said["early end"] = about_stop(stop, (total - 1) // every)
        if not keep:
            said["early end"] += f"; {KEEP_BEST} {stop.metric} would keep the best model"
    if facts.schedule_metric:
        said["learning rate"] = f"its schedule steps after each evaluation, by the held-out {facts.schedule_metric}"
    return msgspec.structs.replace(config, eval_every=every), [f"{what}: {text}" for what, text in said.items()]


def eval_interval(config: Config, facts: Facts, pattern: Pattern, total: int) -> int:
    """Each epoch, or more often in a run of few; in whole periods of the pattern, where an evaluation changes nothing of the training."""
    every = total / EVALUATIONS
    if facts.train_examples:
        epoch = (
            config.steps_per_epoch(facts.train_examples)
            * config.batch
            / pattern.workload.examples_per_update(facts, config)
        )
        every = min(every, epoch)
    period = pattern.recovery.sync_period(facts, config)
    return max(1, round(every / period)) * period


def about_stop(stop: Criterion, evaluations: int) -> str:
    """``evaluations``: before the last step."""
    by = f" by more than {stop.min_delta:g}" if stop.min_delta else ""
    moved = "risen" if stop.direction == "max" else "fallen"
    text = f"when {stop.metric} has not {moved}{by} in {stop.patience} evaluation{'s' * (stop.patience != 1)}"
    if evaluations <= stop.patience:
        text += f", but the run has only {evaluations} before its last step: lower --eval-every, or train longer"
    return text


def about_changes(before: Config, now: Config, goals: Mapping[str, str]) -> list[str]:
    """What a resumed run does not go on with, because it watches something else."""

    def watched(flag: str, text: str) -> tuple[str, str] | None:
        found = parse_criterion(flag, text)
        return (found.metric, found.direction or goals.get(found.metric, "")) if found else None

    changes = (
        (KEEP_BEST, before.keep_best, now.keep_best, "the best checkpoint so far is no longer kept for good"),
        (STOP_EARLY, before.stop_early, now.stop_early, "the evaluations so far no longer count"),
    )
    return [
        f"{flag} was {old}: {lost}"
        for flag, old, new, lost in changes
        if old and watched(flag, old) != watched(flag, new)
    ]
