"""The phase in which the pattern inspects the task, and accepts or rejects it."""

from __future__ import annotations

import importlib

from msgspec.structs import replace
from torch.optim.lr_scheduler import ReduceLROnPlateau

from weft.engine.facts import Facts
from weft.engine.preflight.optimizer import monitored_metric
from weft.engine.preflight.phases.checks import MICROBATCH_CHECKS, CheckRunner
from weft.engine.preflight.step_cost import is_light
from weft.engine.preflight.trial_state import Trial
from weft.engine.preflight.tried_task import TriedTask
from weft.utils.manual_pages import with_page


def check_pattern(runner: CheckRunner, facts: Facts) -> Facts:
    """Run the pattern's own preflight and checks, and add their findings to ``facts``."""
    trial = runner.trial
    pattern = trial.pattern
    if (
        trial.microbatch < trial.local_batch
        and is_light(facts, trial.num_local_batches)
        and not pattern.workload.has_microbatches(facts)
    ):
        # A pipeline is compared with unsplit batches, and a small model's time does not scale with its examples.
        trial.microbatch = trial.local_batch
        trial.batch = trial.batch_of(trial.local_batch)
    if pattern.preflight:
        tried = TriedTask(
            task=trial.task,
            config=trial.config,
            model=trial.model,
            optimizer=trial.optimizer,
            schedule=trial.schedule,
            batch=trial.batch_of,
            load=runner.source[0],
            held_out=trial.evaluation.batches,
            beside=trial.threads.other_workers,
            has_sparse_gradients=bool(trial.step.sparse),
            writes=trial.parameter_write,
            microbatch=trial.microbatch,
        )
        facts = importlib.import_module(pattern.preflight).learn(pattern, tried, facts)
    if pattern.workload.has_microbatches(facts):
        findings = runner.run(MICROBATCH_CHECKS)
        facts = replace(facts, warnings=[*facts.warnings, *findings], about_microbatches=" ".join(findings))
    pattern.check(facts, trial.config)
    return facts


def check_schedule_metric(trial: Trial, facts: Facts) -> Facts:
    """Add the metric that a ReduceLROnPlateau monitors, which must be one that the pattern reports."""
    task = trial.task
    mode = trial.schedule.mode if isinstance(trial.schedule, ReduceLROnPlateau) else ""
    facts = replace(facts, schedule_metric=monitored_metric(task, mode, trial.pattern.metric_goals(facts)))
    if task.schedule_metric and not mode:
        text = (
            f"schedule_metric={task.schedule_metric!r} has no effect, because the task's schedule() does not return a "
            "ReduceLROnPlateau."
        )
        facts.warnings.append(with_page(text, "best_and_early"))
    return facts
