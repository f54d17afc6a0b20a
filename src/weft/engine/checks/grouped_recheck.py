"""Repeats the preflight's check of a grouped loss during the run, since new weights may hide a dependence."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Any

from weft.engine.checks.check_errors import containing_errors, describe_error
from weft.engine.checks.grouped_loss import Examples, checking, describe_dependence
from weft.engine.checks.split_loss import why_not_repeatable
from weft.engine.feed.batches import count_examples
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.metric_goals import declares_no_loss
from weft.engine.model.rounding import rounding_allowance
from weft.engine.step.forward_backward import ForwardBackward
from weft.engine.step.grouped_data import GroupedTrainingData, reduced
from weft.engine.tolerances import base_tolerance, least_precise
from weft.verification import Check

# A check runs three small forward passes, which cost at most about one step.
PERIOD = 512
EARLY_STEP = 16
MAX_EXAMPLES = 16
REPEATS = 4  # a difference counts only if it is the same this many more times
MIN_SCALE = 0.1  # the rounding error of a small loss is that of the larger values from which it is computed
RANDOM = "The loss is random, even in eval mode."
CERTAIN = 10  # tolerances; a smaller error may be rounding that a router or a sharp softmax has amplified


def is_due(step: int, total_steps: int) -> bool:
    return step % PERIOD == 0 or step == min(EARLY_STEP, total_steps)


def recheck_loss(passes: ForwardBackward, data: GroupedTrainingData, datasets: DatasetState) -> None:
    """Check the loss on examples of the coming step, if that is due. All ranks call this before each step."""
    worker = passes.worker
    ctx = worker.ctx
    assert ctx.facts.grouping is not None
    why_not = ctx.facts.unchecked.get(Check.GROUPED_LOSS) or ctx.facts.grouping.why_unchecked
    if why_not:
        ctx.verifier.skipped(Check.GROUPED_LOSS, why_not)
        return
    if ctx.facts.is_divisible:
        ctx.verifier.passed(Check.GROUPED_LOSS)  # the preflight's outcome, which a recheck may qualify
    if not is_due(worker.step + 1, ctx.total_steps):
        return
    is_joint = ctx.pattern.capabilities.splits_model or worker.lockstep_link.world > 1
    with containing_errors(ctx, Check.GROUPED_LOSS, is_joint):
        outcome = measure(passes, data, datasets)
        if isinstance(outcome, str):
            ctx.verifier.skipped(Check.GROUPED_LOSS, outcome)
        elif outcome > 1:
            text = f"At step {worker.step + 1}, {describe_dependence(ctx.task)}"
            ctx.verifier.mismatch(Check.GROUPED_LOSS, text, is_certain=outcome > CERTAIN)
        else:
            ctx.verifier.passed(Check.GROUPED_LOSS)


def measure(passes: ForwardBackward, data: GroupedTrainingData, datasets: DatasetState) -> float | str:
    """Return by how many tolerances grouping changes the loss, or why that is unknown."""
    worker = passes.worker
    ctx = worker.ctx
    facts = ctx.facts
    assert facts.grouping is not None
    largest = partial(reduced, worker.lockstep_link, op="max")
    why_not = why_not_repeatable(ctx)
    if facts.loading.unsaved or data.shared.is_sending:
        why_not = "Loading the same examples twice gives different values."
    elif facts.grouping.has_dropout and declares_no_loss(facts.sums):
        why_not = "The check needs eval mode, in which the task has no loss."
    elif facts.grouping.has_dropout and facts.pipeline is not None and not facts.pipeline.runs_in_eval_mode:
        why_not = "The check needs eval mode, but no validation set has shown that the stages can run in it."

    # The ranks of a split model run the loss only if all of them have their batches.
    batches = []
    indices = data.drawn[:MAX_EXAMPLES]
    if not why_not and len(indices) > 1:
        try:
            with datasets.preserved(facts.loading.counters):
                examples = Examples(data.feed.batches, indices, data.feed.examples(indices))
                batches = examples.probe_batches(ctx.task, facts.grouping.limits.tokens)
        except Exception as error:
            why_not = describe_error(error)
    if largest(not batches):
        return why_not or f"At step {worker.step + 1}, a worker had no two examples that fit in one micro-batch."

    weights = [count_examples(ctx.task, batch) for batch in batches[:2]]
    dtype = least_precise(["float32", facts.grouping.dtype, ctx.pattern.step_options.autocast_dtype])
    seeds = count()

    def loss_of(batch: Any) -> float:
        loss = passes.trial_forward(copy.deepcopy(batch), next(seeds))
        return math.nan if loss is None else float(loss.detach())

    def own_error() -> float | None:
        return signed_error(list(map(loss_of, batches)), weights, base_tolerance("split", dtype))

    with passes.trying(), checking(worker.model, facts, facts.grouping.has_dropout):
        return confirmed_error(own_error, largest)


def signed_error(losses: Sequence[float], weights: Sequence[float], tolerance: float) -> float | None:
    """Return how far the last loss is from the others' weighted mean, in tolerances, or None if it shows nothing."""
    *parts, together = losses
    if not any(weights) or not math.isfinite(together):
        return None
    apart = sum(loss * weight for loss, weight in zip(parts, weights, strict=True) if weight) / sum(weights)
    if together == apart == 0:
        return None
    if not math.isfinite(apart):  # as with the variance of one example
        return 1 / tolerance
    return (together - apart) / (tolerance * max(MIN_SCALE, abs(together)))


def confirmed_error(own_error: Callable[[], float | None], largest: Callable[[float], float]) -> float | str:
    """Return the largest error of the ranks that compute together, or why it proves nothing.

    Args:
        own_error: Computes this rank's ``signed_error``.
        largest: Returns the maximum of its argument over those ranks.
    """
    first = own_error()
    if not largest(first is not None):
        return "The loss of the trial batch is zero or not finite."
    error = largest(abs(first or 0.0))
    if error <= 1:
        return error

    def difference_of_rerun() -> float:
        return largest(abs((own_error() or 0.0) - (first or 0.0)))

    if any(difference_of_rerun() > 0.1 for _ in range(REPEATS)):
        return RANDOM
    if error <= rounding_allowance(difference_of_rerun):
        return "Grouping changes the loss, but rounding can change it as much."
    return error
