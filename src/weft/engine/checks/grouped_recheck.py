"""Repeats the preflight's check of a grouped loss during the run, since new weights may hide a dependence."""

from __future__ import annotations

from functools import partial
from itertools import count

from weft.engine.checks.grouped_loss import RANDOM, Examples, checking, describe_dependence, grouping_error
from weft.engine.checks.split_loss import why_not_repeatable
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.step.forward_backward import ForwardBackward
from weft.engine.step.grouped_data import GroupedTrainingData, reduced
from weft.utils.tracebacks import one_line
from weft.verification import Check

# A check runs three small forward passes, which cost at most about one step.
PERIOD = 512
EARLY_STEP = 16
MAX_EXAMPLES = 16
CERTAIN = 10  # tolerances; a smaller error may be rounding that a router or a sharp softmax has amplified


def is_due(step: int, total_steps: int) -> bool:
    return step % PERIOD == 0 or (step == EARLY_STEP and total_steps >= PERIOD // 2)


def recheck_loss(passes: ForwardBackward, data: GroupedTrainingData, datasets: DatasetState) -> None:
    """Check the loss on examples of the coming step, if that is due. All ranks call this before each step."""
    worker = passes.worker
    ctx = worker.ctx
    assert ctx.facts.grouping is not None
    why_not = ctx.facts.grouping.why_unchecked
    if not why_not and is_due(worker.step + 1, ctx.total_steps):
        try:
            outcome = measure(passes, data, datasets)
        except Exception as error:
            if worker.lockstep_link.world > 1:  # a split model cannot recover
                raise
            outcome = f"The task raises an error on a trial batch ({type(error).__name__}: {one_line(error)})."
        if isinstance(outcome, str):
            why_not = outcome
        elif outcome > 1:
            text = f"At step {worker.step + 1}, {describe_dependence(ctx.task)}"
            ctx.verifier.mismatch(Check.GROUPED_LOSS, text, is_certain=outcome > CERTAIN)
    if why_not:
        ctx.verifier.skipped(Check.GROUPED_LOSS, why_not)
    else:
        ctx.verifier.passed(Check.GROUPED_LOSS)  # at least in the preflight


def measure(passes: ForwardBackward, data: GroupedTrainingData, datasets: DatasetState) -> float | str:
    """Return the ``grouping_error``, or why there is none."""
    worker = passes.worker
    ctx = worker.ctx
    facts = ctx.facts
    assert facts.grouping is not None
    largest = partial(reduced, worker.lockstep_link, op="max")
    why_not = why_not_repeatable(ctx)
    if facts.loading.unsaved or data.shared.is_sending:
        why_not = "Loading the same examples twice gives different values."
    elif facts.grouping.has_dropout and facts.pipeline is not None and facts.pipeline.why_not_staged:
        why_not = "The pipeline's stages cannot run in eval mode."
    if largest(bool(why_not) or len(data.drawn) < 2):
        return why_not or f"A worker had no two examples to compare at step {worker.step + 1}."

    indices = data.drawn[:MAX_EXAMPLES]
    with datasets.preserved(facts.loading.counters):
        examples = data.feed.examples(indices)
        batches = Examples(data.feed.batches, indices, examples).probe_batches(ctx.task)
    dtype = "bfloat16" if ctx.pattern.step_options.uses_autocast else facts.grouping.dtype
    seeds = count()
    with passes.trying(), checking(worker.model, facts, facts.grouping.has_dropout):
        error = grouping_error(ctx.task, batches, lambda each: passes.trial_forward(each, next(seeds)), dtype, largest)
    return RANDOM if error is None else error
