"""Chooses how often to validate when a run monitors a metric, and describes that choice in the plan."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from weft.config import Config
from weft.engine.facts import Facts
from weft.engine.metric_goals import NO_VALIDATION
from weft.engine.pattern import Pattern
from weft.errors import ConfigError
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, Criterion, criteria_of, parse_criterion
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted

EVALUATIONS = 20  # the target number of evaluations for a run with fewer epochs than this


def with_evaluations(config: Config, facts: Facts, pattern: Pattern, total: int) -> tuple[Config, list[str]]:
    """Set ``eval_every`` if the run monitors a metric and the user has not chosen an interval.

    Returns the updated config and notes for the plan. Raises ConfigError if the metric cannot be monitored.
    """
    asked = {KEEP_BEST: config.keep_best, STOP_EARLY: config.stop_early, "--eval-every": config.eval_every}
    for flag, value in asked.items():
        if value and not (facts.data.test_examples or pattern.workload.has_remote_data):
            raise ConfigError(f"{flag} needs validation metrics, but {NO_VALIDATION}. Return one, or remove {flag}.")

    if config.is_from_task("eval_every"):
        period = pattern.recovery.sync_period(facts, config)
        config = msgspec.structs.replace(config, eval_every=ceil_div(config.eval_every, period) * period)

    keep, stop = criteria_of(config, pattern.metric_goals(facts))
    if not (keep or stop or facts.task.schedule_metric):
        return config, []
    every = config.eval_every or eval_interval(config, facts, pattern, total)
    how = "" if config.eval_every else ", chosen for this run's length; change it with --eval-every"
    rows = {"evaluation": f"every {counted(every, 'step')}{how}"}
    if keep:
        rows["best"] = (
            f"the checkpoint with the {'highest' if keep.direction == 'max' else 'lowest'} {keep.metric} is also kept"
        )
    if stop:
        rows["early stopping"] = describe_early_stopping(stop, (total - 1) // every)
        if not keep:
            rows["early stopping"] += f"; {KEEP_BEST} {stop.metric} would keep the best model"
    if facts.task.schedule_metric:
        rows["learning rate"] = (
            f"the scheduler steps after each evaluation, using the validation {facts.task.schedule_metric}"
        )
    return msgspec.structs.replace(config, eval_every=every), [f"{what}: {text}" for what, text in rows.items()]


def eval_interval(config: Config, facts: Facts, pattern: Pattern, total: int) -> int:
    """Return the steps between evaluations: one epoch, or less in a run with few epochs.

    The result is a multiple of the pattern's synchronization period, so that evaluating does not affect training.
    """
    every = total / EVALUATIONS
    if facts.data.train_examples:
        epoch = (
            config.steps_per_epoch(facts.data.train_examples)
            * config.batch
            / pattern.workload.examples_per_update(facts, config)
        )
        every = min(every, epoch)
    period = pattern.recovery.sync_period(facts, config)
    return max(1, round(every / period)) * period


def describe_early_stopping(stop: Criterion, evaluations: int) -> str:
    """Describe the early-stopping rule. ``evaluations`` is the number of evaluations before the last step."""
    by = f" by more than {stop.min_delta:g}" if stop.min_delta else ""
    moved = "increased" if stop.direction == "max" else "decreased"
    text = f"when {stop.metric} has not {moved}{by} in {counted(stop.patience, 'evaluation')}"
    if evaluations <= stop.patience:
        text += (
            f", but the run has only {counted(evaluations, 'evaluation')} before its last step: lower "
            "--eval-every, or train longer"
        )
    return text


def changed_metric_notes(before: Config, now: Config, goals: Mapping[str, str]) -> list[str]:
    """Return notes for the plan if a resumed run changes the metric that --keep-best or --stop-early monitors.

    Switching between minimizing and maximizing the same metric also counts as a change.
    """

    def watched(flag: str, text: str) -> tuple[str, str] | None:
        criterion = parse_criterion(flag, text)
        return (criterion.metric, criterion.direction or goals.get(criterion.metric, "")) if criterion else None

    changes = (
        (
            KEEP_BEST,
            before.keep_best,
            now.keep_best,
            "the previous best checkpoint is no longer protected from deletion",
        ),
        (STOP_EARLY, before.stop_early, now.stop_early, "earlier evaluations no longer count"),
    )
    return [
        f"{flag} was {old}: {lost}"
        for flag, old, new, lost in changes
        if old and watched(flag, old) != watched(flag, new)
    ]
