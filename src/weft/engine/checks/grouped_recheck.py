"""Repeats the preflight's check of a grouped loss during the run, since new weights may hide a dependence.

It compares the loss of two short examples and a longer one with the weighted mean over those two groups.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from weft.data.partition import Indices
from weft.engine.checks.check_errors import containing_errors
from weft.engine.checks.recheck_passes import RecheckPasses
from weft.engine.evaluation.metrics import evaluating
from weft.engine.facts import GroupingFacts
from weft.engine.metric_goals import declares_no_loss
from weft.utils.manual_pages import as_sentence
from weft.verification import ACCEPT_DIVISION, Check

# A check runs three small forward passes, which cost at most about one step.
PERIOD = 512
EARLY_STEP = 16
MAX_EXAMPLES = 16
CERTAIN = 10  # tolerances; a smaller error may be rounding that a router or a sharp softmax has amplified
REMEDY = (
    "Mask the padding, and define num_examples(self, batch) if the loss is a masked mean. If it compares examples "
    f"with each other, remove example_length. {ACCEPT_DIVISION}"
)


def is_due(step: int, total_steps: int) -> bool:
    return step % PERIOD == 0 or step == min(EARLY_STEP, total_steps)


def recheck_grouping(passes: RecheckPasses, grouping: GroupingFacts, indices: Indices) -> None:
    """Check the loss on examples of the coming step, if that is due. All ranks call this before each step."""
    ctx = passes.ctx
    step = passes.worker.step + 1
    why_not = ctx.facts.findings.unchecked.get(Check.GROUPED_LOSS) or grouping.why_unchecked
    if ctx.task.depends_on_batch_division:
        return
    if why_not:
        ctx.verifier.skipped(Check.GROUPED_LOSS, why_not)
        return
    if ctx.facts.findings.is_divisible:
        ctx.verifier.passed(Check.GROUPED_LOSS)  # the preflight's outcome, which a recheck may qualify
    if not is_due(step, ctx.total_steps):
        return
    with containing_errors(ctx, Check.GROUPED_LOSS, passes.is_joint):
        outcome = measure(passes, grouping, indices[:MAX_EXAMPLES])
        if isinstance(outcome, str):
            ctx.verifier.skipped(Check.GROUPED_LOSS, outcome)
        elif outcome > 1:
            text = (
                f"At step {step}, {type(ctx.task).__name__}.loss depends on the padding or on which examples are "
                f"together in a batch, so grouping them by example_length changes the result. {REMEDY}"
            )
            ctx.verifier.mismatch(Check.GROUPED_LOSS, text, is_certain=outcome > CERTAIN)
        else:
            ctx.verifier.passed(Check.GROUPED_LOSS)


def measure(passes: RecheckPasses, grouping: GroupingFacts, indices: Indices) -> float | str:
    """Return by how many tolerances grouping changes the loss, or why that is unknown."""
    ctx = passes.ctx
    facts = ctx.facts
    why_not = passes.why_unfair()
    if grouping.has_dropout and declares_no_loss(facts.task.sums):
        why_not = "The check needs eval mode, in which the task has no loss."
    elif grouping.has_dropout and not ctx.pattern.workload.runs_in_eval_mode(facts):
        why_not = "The check needs eval mode, but no validation set has shown that the stages can run in it."

    # The ranks of a split model run the loss only if all of them have their batches.
    batches: list[Any] = []
    if not why_not and len(indices) > 1:
        batches, why_not = passes.load(indices, lambda each: each.probe_batches(ctx.task, grouping.limits.tokens))
    if passes.largest(not batches):
        step = passes.worker.step + 1
        return why_not or f"At step {step}, a worker had no two examples that fit in one micro-batch."

    mode = evaluating(passes.worker.model, gradients=True) if grouping.has_dropout else nullcontext()
    with passes.trying(facts.task.evaluates_with_gradients), mode:
        error = passes.compare(batches, grouping.dtype).confirmed_error()
    return as_sentence(error) if isinstance(error, str) else error
