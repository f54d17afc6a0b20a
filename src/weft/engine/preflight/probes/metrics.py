"""Checks that a task's metrics depend only on the sums that ``evaluate`` returns.

They must not depend on state stored in the task, or on how the validation set is split into batches.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import nn

from weft.data.partition import Indices
from weft.engine.evaluation.metrics import MetricTotals, evaluate_batch, evaluating
from weft.engine.metric_goals import by_set
from weft.engine.model.precision import full_precision
from weft.engine.preflight.outcome import (
    PASSED,
    RANDOM_COLLATE,
    TOO_FEW_EXAMPLES,
    Failed,
    Inconclusive,
    Outcome,
    worst_outcome,
)
from weft.engine.preflight.trial_batches import MAX_PROBE, TrialBatches
from weft.engine.preflight.tried_task import EvaluationFindings
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

TOLERANCE = 0.001  # the relative tolerance of a metric


@full_precision()
def probe_metrics(
    task: Task, model: nn.Module, batches: TrialBatches, evaluation: EvaluationFindings, eval_batch: int
) -> Outcome:
    """Check that the metrics of each validation set can be combined across workers."""
    changed = evaluation.changed_attributes
    has_only_loss = evaluation.goals.keys() <= {"loss", *(f"{each}/loss" for each in batches.validation)}
    if has_only_loss and not changed:
        return PASSED

    def probe_set(dataset: Any, shapes: Mapping[str, tuple[int, ...]]) -> Outcome:
        if len(dataset) < 2:
            return TOO_FEW_EXAMPLES
        indices = np.arange(min(len(dataset), MAX_PROBE, max(2, eval_batch)))
        halves = np.array_split(indices, 2)
        loader = batches.repeatable(dataset)
        if changed:
            first, second = ((loader(half), half) for half in halves)
            return probe_metric_state(task, model, first, second, shapes, evaluation.with_gradients, changed)
        if eval_batch == 1:  # every layout has the same batches
            return PASSED
        loaded = loader.with_parts(indices, halves)
        if loaded is None:
            return RANDOM_COLLATE
        parts = list(zip(loaded, [*halves, indices], strict=True))
        return probe_metric_batching(task, model, parts, shapes, evaluation.with_gradients)

    datasets = batches.data.validation_sets
    return worst_outcome(probe_set(datasets[name], shapes) for name, shapes in by_set(evaluation.shapes).items())


def probe_metric_state(
    task: Task,
    model: nn.Module,
    first: tuple[Any, Indices],
    second: tuple[Any, Indices],
    shapes: Mapping[str, tuple[int, ...]],
    gradients: bool,
    kept: Sequence[str],
) -> Outcome:
    """Check that no metric depends on state that ``evaluate`` stores in the task.

    Such a metric reflects only one worker's part of the validation set. The test evaluates the batch ``first``, then
    evaluates ``second`` without adding it to the totals, and checks whether the summary changes. ``kept`` names the
    attributes that ``evaluate`` modifies.
    """
    with evaluating(model, gradients):
        totals = MetricTotals(task, shapes)
        totals.add(evaluate_batch(task, model, first[0]), indices=first[1])
        alone = totals.quiet_summary()
        evaluate_batch(task, model, second[0])
        beside = totals.quiet_summary()
    name = next((n for n in alone if not is_same(alone[n], beside.get(n, math.nan))), "")
    if not name:
        return PASSED
    return Failed(
        f"The metric {name!r} of {type(task).__name__} depends on state that evaluate stores in "
        f"{abbreviate_names(kept)}, so it reflects only one worker's part of the validation set. Return everything "
        "that summarise needs from evaluate, as sums or as weft.PerExample(values)."
    )


def probe_metric_batching(
    task: Task,
    model: nn.Module,
    parts: Sequence[tuple[Any, Indices]],
    shapes: Mapping[str, tuple[int, ...]],
    gradients: bool,
) -> Outcome:
    """Check that no metric depends on how the validation set is batched.

    An F1 score that is averaged over batches is one example. ``parts`` holds two validation batches and their union.
    The loss is checked separately, in division/check.py.
    """

    def summary(*batches: tuple[Any, Indices]) -> dict[str, float]:
        totals = MetricTotals(task, shapes)
        for batch, indices in batches:
            totals.add(evaluate_batch(task, model, batch), indices=indices)
        return totals.quiet_summary()

    first, second, both = parts
    with evaluating(model, gradients):
        split = summary(first, second)
        unsplit = summary(both)
        differing = [n for n in unsplit if n != "loss" and not is_near(split.get(n, math.nan), unsplit[n])]
        again = summary(both) if differing else unsplit  # a random metric differs anyway
    name = next((n for n in differing if unsplit[n] == again[n]), "")
    if not name:
        return Inconclusive("a metric is random") if differing else PASSED
    return Failed(
        f"The metric {name!r} of {type(task).__name__} depends on how the validation set is split into batches and "
        "across workers. Return quantities that add up over examples from evaluate (for F1: true positives, false "
        "positives, false negatives), and compute the metric from their sums in summarise. For a metric that needs all "
        "predictions, return them as weft.PerExample(values).",
        is_certain=False,  # a single process evaluates in batches too
    )


def is_near(one: float, other: float) -> bool:
    return is_same(one, other) or abs(one - other) <= TOLERANCE * max(abs(one), abs(other))


def is_same(one: float, other: float) -> bool:
    return one == other or (math.isnan(one) and math.isnan(other))
