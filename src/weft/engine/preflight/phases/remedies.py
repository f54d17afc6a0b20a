"""The phase that checks the settings which Weft has chosen after a lack of memory, apart from a divided batch."""

from __future__ import annotations

from functools import partial

from weft.engine.checks.divided_loss import within_free_memory
from weft.engine.checks.trial_pass import passes_for
from weft.engine.facts import Facts, TaskFacts
from weft.engine.preflight.block_options import check_repeated_effects
from weft.engine.preflight.outcome import Failed, Inconclusive, attempt
from weft.engine.preflight.probes.validation_batches import probe_validation_batches
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step_options import EVAL_BATCH_FACTOR, is_division_fitted, validation_batch_size
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, parse_criterion
from weft.verification import Check


def check_remedies(trial: TriedTask, facts: Facts) -> Facts:
    """Raise Incompatible if ``recompute`` changes the loss, and add any finding about smaller validation batches."""
    config = trial.config
    if "recompute" in config.fitted:
        with passes_for("recompute"):
            check_repeated_effects(trial.task, trial.model, trial.batch)

    # Smaller micro-batches also shrink the default validation batch.
    is_smaller = "eval_batch" in config.fitted or (is_division_fitted(config) and not config.fixed_eval_batch)
    readers = metric_readers(trial, facts.task)
    if not (is_smaller and readers):
        return facts
    before = config.batch if facts.findings.needs_fixed_validation else EVAL_BATCH_FACTOR * trial.local_batch
    now = validation_batch_size(config.eval_batch, trial.microbatch)
    with within_free_memory(config, trial.loader.place.device.type):
        outcome = attempt(partial(probe_validation_batches, trial, readers, before, now), trial.is_private)
    if isinstance(outcome, Inconclusive):
        return facts.with_unchecked({Check.VALIDATION_BATCHES.value: outcome.sentence})
    return facts.with_findings(about_validation=outcome.finding) if isinstance(outcome, Failed) else facts


def metric_readers(trial: TriedTask, task: TaskFacts) -> dict[str, str]:
    """Return the validation metrics that affect the result, each with the name of what reads it."""
    readers = {task.schedule_metric: "the scheduler"} if task.schedule_metric else {}
    for flag, text in ((STOP_EARLY, trial.config.stop_early), (KEEP_BEST, trial.config.keep_best)):
        if criterion := parse_criterion(flag, text):
            readers[criterion.metric] = flag
    return readers
