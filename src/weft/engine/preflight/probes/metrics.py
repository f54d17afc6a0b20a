"""Checks that a task's metrics depend only on the sums that ``evaluate`` returns.

They must not depend on state stored in the task, or on how the validation set is split into batches.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.evaluation.metrics import MetricTotals, evaluate_batch, evaluating, first_evaluation
from weft.engine.evaluation.pictures import has_picture, picture_of
from weft.engine.evaluation.validation import EVAL_BATCH_FACTOR
from weft.engine.feed.batches import BatchLoader
from weft.engine.metric_goals import by_set, goals_of, qualified
from weft.engine.model.precision import full_precision
from weft.engine.pattern import Pattern
from weft.engine.preflight.outcome import PASSED, TOO_FEW_EXAMPLES, Failed, Inconclusive, Outcome, worst_outcome
from weft.engine.preflight.probes.batches import MAX_PROBE
from weft.engine.preflight.trial_step import snapshot, written
from weft.engine.side_effects import preserve_model_state
from weft.errors import Incompatible
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

TOLERANCE = 0.001  # the relative tolerance of a metric


class EvaluationFindings(NamedTuple):
    """The findings from a task's first evaluation."""

    shapes: dict[str, tuple[int, ...]]  # the shape of each sum, by name
    with_gradients: bool  # the task computes gradients during evaluation
    writes: str  # describes a write to a parameter, or is empty
    goals: dict[str, str]  # the direction in which each metric improves (see ``goals_of``)
    changed_attributes: list[str]  # the task's attributes that the evaluation changes
    has_state: bool  # it changes attributes of the task or of the model
    batches: list[Any]  # a small one from each validation set


def trial_evaluation(
    task: Task, pattern: Pattern, model: nn.Module, params: dict[str, nn.Parameter], loaders: Mapping[str, BatchLoader]
) -> EvaluationFindings:
    """Evaluate one small batch of each validation set, given their ``loaders`` by name."""
    batches = [loader(np.arange(min(len(loader.dataset), 2))) for loader in loaders.values()]
    name = type(task).__name__
    before = snapshot(params)
    attributes = AttributeState(task, model)
    sums: dict[str, tuple[Tensor, float]] = {}
    with_gradients = False
    for set_name, batch in zip(loaders, batches, strict=True):
        set_sums, needs_gradients = first_evaluation(task, model, batch)
        sums |= qualified(set_name, set_sums)
        with_gradients |= needs_gradients
    changed = [path.split(".") for path in attributes.changed()]
    keeps = list(dict.fromkeys(f"self.{path[1]}" for path in changed if path[0] == "self"))
    if with_gradients and pattern.capabilities.splits_model:
        raise Incompatible(
            f"{name}.evaluate computes gradients itself, which is not supported when the model is split across "
            "workers. Use --pattern allreduce."
        )
    writes = next((f"{name}.evaluate writes to parameter {n}" for n in written(params, before)), "")
    shapes = {metric: tuple(total.shape) for metric, (total, _) in sums.items()}
    totals = MetricTotals(task, shapes)
    totals.add(sums)
    goals = goals_of(task, totals.summary(), loaders)
    return EvaluationFindings(shapes, with_gradients, writes, goals, keeps, has_state=bool(changed), batches=batches)


def check_picture(task: Task, model: nn.Module) -> None:
    """Render the task's picture once, because the first evaluation may come only after training."""
    if has_picture(task):
        with preserve_model_state(model), evaluating(model):
            picture_of(task, model)


@full_precision()
def probe_metrics(
    task: Task, model: nn.Module, loaders: Mapping[str, BatchLoader], evaluation: EvaluationFindings, microbatch: int
) -> Outcome:
    """Check that the metrics of each validation set can be combined across workers."""
    changed = evaluation.changed_attributes
    has_only_loss = evaluation.goals.keys() <= {"loss", *(f"{each}/loss" for each in loaders)}
    if has_only_loss and not changed:
        return PASSED

    def probe_set(loader: BatchLoader, shapes: Mapping[str, tuple[int, ...]]) -> Outcome:
        if len(loader.dataset) < 2:
            return TOO_FEW_EXAMPLES
        indices = np.arange(min(len(loader.dataset), MAX_PROBE, EVAL_BATCH_FACTOR * microbatch))
        parts = [loader(part) for part in (*np.array_split(indices, 2), indices)]
        if changed:
            return probe_metric_state(task, model, parts[0], parts[1], shapes, evaluation.with_gradients, changed)
        return probe_metric_batching(task, model, parts, shapes, evaluation.with_gradients)

    return worst_outcome(probe_set(loaders[name], shapes) for name, shapes in by_set(evaluation.shapes).items())


def probe_metric_state(
    task: Task,
    model: nn.Module,
    first: Any,
    second: Any,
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
        totals.add(evaluate_batch(task, model, first))
        alone = totals.summary()
        evaluate_batch(task, model, second)
        beside = totals.summary()
    name = next((n for n in alone if not is_same(alone[n], beside.get(n, math.nan))), "")
    if not name:
        return PASSED
    return Failed(
        f"The metric {name!r} of {type(task).__name__} depends on state that evaluate stores in "
        f"{abbreviate_names(kept)}, so it reflects only one worker's part of the validation set. Return everything "
        "that summarise needs from evaluate, as sums. A sum may be a tensor, such as a histogram of scores."
    )


def probe_metric_batching(
    task: Task, model: nn.Module, parts: Sequence[Any], shapes: Mapping[str, tuple[int, ...]], gradients: bool
) -> Outcome:
    """Check that no metric depends on how the validation set is batched.

    An F1 score that is averaged over batches is one example. ``parts`` holds two validation batches and their union.
    The loss is checked separately, in division/check.py.
    """

    def summary(*batches: Any) -> dict[str, float]:
        totals = MetricTotals(task, shapes)
        for batch in batches:
            totals.add(evaluate_batch(task, model, batch))
        return totals.summary()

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
        "positives, false negatives), and compute the metric from their sums in summarise."
    )


def is_near(one: float, other: float) -> bool:
    return is_same(one, other) or abs(one - other) <= TOLERANCE * max(abs(one), abs(other))


def is_same(one: float, other: float) -> bool:
    return one == other or (math.isnan(one) and math.isnan(other))
