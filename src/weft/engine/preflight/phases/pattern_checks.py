"""The phase in which the pattern inspects the task, and accepts or rejects it."""

from __future__ import annotations

import dataclasses
import importlib
from functools import partial

from torch.optim.lr_scheduler import ReduceLROnPlateau

from weft.engine.checks.trial_pass import passes_for
from weft.engine.facts import Facts
from weft.engine.preflight.division.consequences import has_idle_stages, undivided_warning
from weft.engine.preflight.optimizer import monitored_metric
from weft.engine.preflight.outcome import Failed, attempt, finding_of
from weft.engine.preflight.phases.checks import MICROBATCH_CHECKS, CheckRunner, MicrobatchBuffers
from weft.engine.preflight.step_cost import is_light
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step_options import is_division_fitted
from weft.utils.manual_pages import with_page


def for_measurements(trial: TriedTask, facts: Facts) -> TriedTask:
    """Give a small model a whole local batch, because its time does not scale with its examples.

    A pipeline is then compared with unsplit batches too.
    """
    is_small = is_light(facts, trial.num_local_batches) and not is_division_fitted(trial.config)
    if trial.microbatch >= trial.local_batch or not is_small or trial.pattern.workload.has_microbatches(facts):
        return trial
    return dataclasses.replace(trial, microbatch=trial.local_batch, batch=trial.batches.of_size(trial.local_batch))


def check_pattern(trial: TriedTask, runner: CheckRunner, facts: Facts) -> Facts:
    """Run the pattern's own preflight and checks, and add their findings to ``facts``."""
    pattern = trial.pattern
    if has_idle_stages(trial) and not (facts.findings.couples_examples or trial.accepts_division):
        facts = without_harmful_microbatches(trial, runner, facts)
    if pattern.preflight:
        with passes_for("pattern"):
            facts = importlib.import_module(pattern.preflight).learn(pattern, trial, facts)
    if pattern.workload.has_microbatches(facts):
        facts = facts.with_warnings(*runner.run(trial, MICROBATCH_CHECKS))
        findings = (finding_of(runner.outcomes.get(check.name)) for check in MICROBATCH_CHECKS)
        facts = facts.with_findings(about_microbatches=" ".join(filter(None, findings)))
    pattern.check(facts, trial.config)
    return facts


def without_harmful_microbatches(trial: TriedTask, runner: CheckRunner, facts: Facts) -> Facts:
    """Keep a pipeline from choosing micro-batches that would change a buffer."""
    check = MicrobatchBuffers()
    with passes_for(check.name):
        outcome = attempt(partial(check.run, trial, runner), trial.is_private)
    if not (isinstance(outcome, Failed) and outcome.is_certain):
        return facts
    facts = facts.with_findings(couples_examples=True, about_microbatches=outcome.finding)
    return facts.with_warnings(undivided_warning(outcome.finding))


def check_schedule_metric(trial: TriedTask, facts: Facts) -> Facts:
    """Add the metric that a ReduceLROnPlateau monitors, which must be one that the pattern reports."""
    task = trial.task
    mode = trial.schedule.mode if isinstance(trial.schedule, ReduceLROnPlateau) else ""
    facts = facts.with_task(schedule_metric=monitored_metric(task, mode, trial.pattern.metric_goals(facts)))
    if task.schedule_metric and not mode:
        text = (
            f"schedule_metric={task.schedule_metric!r} has no effect, because the task's schedule() does not return a "
            "ReduceLROnPlateau."
        )
        facts = facts.with_warnings(with_page(text, "best_and_early"))
    return facts
