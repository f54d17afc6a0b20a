"""Repeats the check of a divided batch during the run, with the real batches and the current weights.

It applies if Weft has chosen the micro-batches, or has found the weights of the parts. A loss may couple its examples
only once the model has learned something, or once a hook has turned on a term or a BatchNorm layer.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import Literal

import torch
from torch import nn

from weft.data.partition import Indices
from weft.engine.checks.check_errors import containing_errors
from weft.engine.checks.divided_loss import RANDOM, describe_partial, halving_sizes, in_eval_mode, within_free_memory
from weft.engine.checks.fetched_examples import Examples
from weft.engine.checks.recheck_passes import RecheckPasses
from weft.engine.context import Context
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.step_options import is_division_fitted
from weft.machine.out_of_memory import describes_out_of_memory, is_out_of_memory
from weft.machine.resource_usage import PeakMemory
from weft.resilience.failure_policy import ChangedLoss
from weft.utils.manual_pages import as_sentence
from weft.utils.run_origin import DivisionFacts
from weft.verification import Check

FIRST_STEP = 16
GROWTH = 4  # of the intervals
TIME_SHARE = 0.01  # of the run, for all comparisons
SHORTEST_RUN_S = 600.0  # a shorter run gets the time of this one
REMEDY = (
    "If the loss has become a mean over something else, define num_examples(self, batch). If it has begun to compare "
    "examples, collect them with weft.gather."
)


def chosen_division(ctx: Context) -> Literal["grouped", "undoable", ""]:
    """Return which kind of micro-batches Weft has chosen, or "" if it has chosen none."""
    facts = ctx.facts
    workload = ctx.pattern.workload
    if is_division_fitted(ctx.config):
        return "undoable"
    if facts.grouping and not facts.grouping.limits.tokens:
        return "grouped"
    has_stages = (workload.stage_microbatches(facts) or 1) > 1
    return "undoable" if has_stages and workload.chooses_microbatches(ctx.world) else ""


def has_fixed_division(ctx: Context) -> bool:
    """Return True if the user's own settings divide a batch that the run promises to train like one process."""
    workload = ctx.pattern.workload
    has_workers = workload.trains_one_model and workload.num_local_batches(ctx.world) > 1
    return has_workers or (workload.has_microbatches(ctx.facts) and not chosen_division(ctx))


def due_steps(total_steps: int) -> list[int]:
    """Return the steps before which the check runs. The last step is left out, because its batch is often short."""
    steps = []
    step = FIRST_STEP
    while step < total_steps - 1:
        steps.append(step)
        step *= GROWTH
    return [*steps, max(1, total_steps - 1)]


def is_affordable(num_checks: int, step_s: float, total_steps: int, stages: int) -> bool:
    """Return True if ``num_checks`` fit in the budget. Each takes less than a step in which no stages overlap."""
    return num_checks * stages * step_s <= TIME_SHARE * max(SHORTEST_RUN_S, total_steps * step_s)


class DivisionRecheck:
    """Decides when to compare a local batch with its micro-batches, and reports a difference.

    After a lack of memory, a new division is on trial until the step that failed. The comparison then runs before the
    first step and before that one. A difference makes the launcher undo a division that Weft has chosen, and otherwise
    stops the run.
    """

    def __init__(self, passes: RecheckPasses) -> None:
        ctx = passes.ctx
        self.passes = passes
        self.ctx = ctx
        self.chosen = chosen_division(ctx)
        self.is_accepted = "depends_on_batch_division" in ctx.facts.task.declarations
        self.is_fixed = has_fixed_division(ctx) and not self.is_accepted
        self.applies = bool(self.chosen) or (self.is_fixed and ctx.facts.findings.weighting.is_uneven)
        self._due: list[int] = []
        self._trials: list[int] = []
        self._first_step = 0
        self._started_s = 0.0
        self._normalizes = False  # whether the latest comparison has found a BatchNorm in training mode

    def before_step(self, indices: Indices, memory: PeakMemory | None) -> None:
        """Compare the local batch at ``indices`` with its parts, if that is due. All ranks call this.

        Args:
            memory: Measures the peak of the first steps, which must not include the comparison.
        """
        facts = self.ctx.facts.findings.division
        if facts is None or not self.applies or not self.ctx.run_dir:  # temporary workers have no folder
            return
        step = self.passes.worker.step + 1
        if not self._first_step:
            self._begin(step)
        is_decisive = bool(self._trials)
        if not self._advance(step):
            return

        finding = ""
        with containing_errors(self.ctx, Check.DIVIDED_BATCH, self.passes.is_joint):
            finding = self._check(facts, indices)
        if memory is not None and is_decisive:
            memory.begin()
        if finding:
            self._respond(f"At step {step}, {finding}.", is_decisive)

    def _respond(self, finding: str, is_decisive: bool) -> None:
        is_undoable = self.chosen == "undoable"
        changes_workers = self.is_fixed and not self._normalizes  # BatchNorm is known to be local
        if is_undoable and (is_decisive or not changes_workers):
            raise ChangedLoss(finding)
        remedy = "Remove example_length." if self.chosen == "grouped" else REMEDY
        text = f"{finding} Dividing a batch therefore changes the result. {remedy}"
        self.ctx.verifier.halt(Check.DIVIDED_BATCH, text, unless="depends_on_batch_division")

    def _begin(self, step: int) -> None:
        ctx = self.ctx
        self._first_step = step
        self._started_s = time.monotonic()
        self._due = [each for each in due_steps(ctx.total_steps) if each >= step and not self.is_accepted]
        if ctx.failed_step and not ctx.elastic.is_late:
            self._trials = [step, ctx.failed_step]

    def _advance(self, step: int) -> bool:
        """Return True if a comparison runs before ``step``. Under ps, a worker may not see the step that was due."""
        is_trial = bool(self._trials) and step >= self._trials[0]
        is_due = bool(self._due) and step >= self._due[0]
        if not (is_trial or is_due):
            return False
        runs = is_trial or self._has_time(step)
        self._trials = [each for each in self._trials if each > step]
        self._due = [each for each in self._due if each > step]
        return runs

    def _has_time(self, step: int) -> bool:
        """Return True if this check and all later ones are affordable. The later ones can reveal more."""
        ctx = self.ctx
        elapsed_s = time.monotonic() - self._started_s
        step_s = self.passes.largest(elapsed_s / max(1, step - self._first_step))
        return is_affordable(len(self._due), step_s, ctx.total_steps, ctx.pattern.workload.num_stages(ctx.world))

    def _check(self, facts: DivisionFacts, indices: Indices) -> str:
        """Compare as many examples as fit in memory. Return a clause about a difference on this rank, or ""."""
        ctx = self.ctx
        passes = self.passes
        why_not = passes.why_unfair()
        if passes.largest(bool(why_not)):
            return self._give_up(why_not or "Another worker could not take part.")
        if passes.largest(len(indices) < 2):  # a short batch at the end of an epoch
            return ""

        wanted = min(len(indices), facts.examples)
        for size in halving_sizes(wanted):
            try:
                with within_free_memory(ctx.config, ctx.device.type, ctx.facts.machines.per_host):
                    finding = self._compare(facts, indices, size)
            except Exception as error:
                if passes.is_joint or size == 2 or not is_out_of_memory(error):
                    raise
                continue
            if size < wanted and not finding:
                ctx.verifier.skipped(Check.DIVIDED_BATCH, as_sentence(describe_partial(size, len(indices))))
            break
        return finding

    def _compare(self, facts: DivisionFacts, indices: Indices, size: int) -> str:
        ctx = self.ctx
        passes = self.passes
        model = passes.worker.model

        # The parts have the size of the real micro-batches.
        microbatch = math.ceil(len(indices) / passes.data.num_microbatches)
        num_parts = max(2, math.ceil(size / microbatch))
        divide = partial(Examples.divided, size=size, count=num_parts, is_random=ctx.facts.loading.is_batch_random)
        batches, why_not = passes.load(indices[:size], divide)
        if describes_out_of_memory(why_not):
            raise MemoryError(why_not)
        if passes.largest(not batches):
            ctx.verifier.skipped(Check.DIVIDED_BATCH, why_not or "A batch could not be cut into rows.")
            return ""

        random_layers = [module for module in model.modules() if is_random_layer(module, facts)]
        with torch.enable_grad(), passes.trying(facts.computes_gradients), in_eval_mode(random_layers):
            comparison = passes.compare(batches, facts.dtype)
            normalizes = bool(passes.largest(has_batch_norm(model)))  # then noise in the losses does not matter
            self._normalizes = normalizes
            if normalizes and not self.chosen:
                return self._give_up("BatchNorm normalizes each part of a batch separately.")
            error = math.inf if normalizes else comparison.confirmed_error()

        if error == RANDOM:
            return self._give_up(as_sentence(RANDOM))
        if isinstance(error, str):
            ctx.verifier.skipped(Check.DIVIDED_BATCH, as_sentence(error))
            return ""
        if error <= 1:
            return ""
        self._due = []
        if comparison.own_error is None or (abs(comparison.own_error) <= 1 and not normalizes):
            return ""  # another rank reports it
        finding = comparison.losses.describe(ctx.task, size, num_parts)
        return f"BatchNorm is in training mode, and {finding}" if normalizes else finding

    def _give_up(self, why: str) -> str:
        self._due = []
        self.ctx.verifier.skipped(Check.DIVIDED_BATCH, why)
        return ""


def is_random_layer(module: nn.Module, facts: DivisionFacts) -> bool:
    """Recognize a module by its class, because the preflight may have built fewer blocks. FSDP derives new classes."""
    is_dropout = isinstance(module, nn.modules.dropout._DropoutNd)
    return is_dropout or any(kind.__qualname__ in facts.random_layers for kind in type(module).__mro__)
