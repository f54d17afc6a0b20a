"""Checks that smaller validation batches do not change a metric on which the result of a run depends."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from weft.data.partition import Indices
from weft.engine.checks.divided_loss import halving_sizes
from weft.engine.evaluation.metrics import MetricTotals, evaluate_batch, evaluating
from weft.engine.metric_goals import by_set, qualified
from weft.engine.model.precision import full_precision
from weft.engine.model.rounding import rounding_allowance
from weft.engine.preflight.outcome import (
    PASSED,
    RANDOM_COLLATE,
    TOO_FEW_EXAMPLES,
    Failed,
    Inconclusive,
    Outcome,
    attempt,
    lacks_memory,
    worst_outcome,
)
from weft.engine.preflight.probes.metrics import is_near
from weft.engine.preflight.tried_task import TriedTask


@full_precision()
def probe_validation_batches(trial: TriedTask, readers: Mapping[str, str], before: int, now: int) -> Outcome:
    """Compare a batch of the earlier size, or the largest one that fits, with its parts of at most ``now`` examples.

    Args:
        readers: The metrics to compare, each with the name of what reads it.
    """
    # The worst clients' metrics derive from the task's own, and a plain "loss" is that of the first set.
    readers = {name.removeprefix("worst_"): reader for name, reader in readers.items()} | dict(readers)
    datasets = trial.batches.data.validation_sets
    outcomes = []
    for number, set_name in enumerate(datasets):
        own = {name: readers[name] for name in readers if name.startswith(f"{set_name}/") or not number}
        largest = min(before, len(datasets[set_name]))
        if not own or largest <= now:
            continue
        outcome: Outcome = TOO_FEW_EXAMPLES
        for size in halving_sizes(largest):
            outcome = attempt(partial(compare_batches, trial, set_name, own, size, now), trial.is_private)
            if not lacks_memory(outcome):
                break
        outcomes.append(outcome)
    return worst_outcome(outcomes)


def compare_batches(trial: TriedTask, set_name: str, readers: Mapping[str, str], size: int, now: int) -> Outcome:
    task = trial.task
    indices = np.arange(size)
    parts = np.array_split(indices, max(2, math.ceil(size / now)))
    loaded = trial.batches.repeatable(trial.batches.data.validation_sets[set_name]).with_parts(indices, parts)
    if loaded is None:
        return RANDOM_COLLATE
    *divided, whole = zip(loaded, [*parts, indices], strict=True)

    def summary(*batches: tuple[Any, Indices]) -> dict[str, float]:
        totals = MetricTotals(task, qualified(set_name, by_set(trial.evaluation.shapes)[set_name]))
        with evaluating(trial.model, trial.evaluation.with_gradients):
            for batch, examples in batches:
                totals.add(evaluate_batch(task, trial.model, copy.deepcopy(batch)), set_name, examples)
        return totals.quiet_summary()

    together = summary(whole)
    apart = summary(*divided)

    def judge(name: str) -> Outcome:
        if together[name] == apart[name] == 0 or math.isnan(together[name]):
            return Inconclusive(f"{name} is zero or undefined at the initial weights")
        if is_near(together[name], apart[name]):
            return PASSED
        if not is_near(together[name], summary(whole)[name]):
            return Inconclusive(f"{name} is random")
        if abs(together[name] - apart[name]) <= rounding_allowance(lambda: summary(whole)[name] - together[name]):
            return Inconclusive(f"smaller batches change {name}, but rounding can change it as much")
        return Failed(
            f"The validation now has batches of {now} to fit in memory, but its {name} depends on their size "
            f"({together[name]:.6g} for a batch of {size}, and {apart[name]:.6g} for its {len(parts)} parts). So "
            f"{readers[name]} may decide differently than with more memory. To compare like with like, start a new run "
            f"with --eval-batch {now}."
        )

    return worst_outcome(judge(name) for name in readers if name in together)
