"""The phase that checks whether dividing a batch changes a task's result. It takes most of a preflight's time."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch

from weft.engine.checks.trial_pass import passes_for
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.preflight.division.causes import coupling_warning, slowdown_warnings
from weft.engine.preflight.outcome import agrees, attempt, finding_of, shows_coupling
from weft.engine.preflight.phases.checks import WORKER_CHECKS, CheckRunner, DividedBatch
from weft.engine.preflight.probes.batch_norm import min_batch_size
from weft.engine.preflight.tried_task import TriedTask
from weft.task_support.progress import read_fields
from weft.utils.manual_pages import with_page
from weft.utils.run_origin import ProbeResults, Sample
from weft.verification import Check, check_warning
from weft.version import __version__


class DivisionFindings(NamedTuple):
    """The results of the probes, and what they mean for this run."""

    probes: ProbeResults
    about_loss: str  # the finding about the loss, with the remedy for this run
    warns_of_loss: bool  # the warnings include it, and it may be shown
    min_batch: int
    warnings: list[str]
    needs_fixed_validation: bool | None = None


NOT_PROBED = DivisionFindings(ProbeResults(key=""), about_loss="", warns_of_loss=False, min_batch=1, warnings=[])


def check_batch_division(
    trial: TriedTask, runner: CheckRunner, recorded: ProbeResults | None, samples: list[Sample], min_batch: int
) -> DivisionFindings:
    """Run the checks, or reuse the ``recorded`` results. ``min_batch`` is 0 unless it is already known."""
    torch.set_num_threads(trial.threads.untimed)
    key = "" if trial.is_private else results_key(trial, runner, samples)
    probes = recorded
    if not key or probes is None or probes.key != key or probes.unchecked is None:
        probes = run_probes(trial, runner, key)
    is_fixed = needs_fixed_validation(trial, runner, probes)
    torch.set_num_threads(trial.threads.timed)

    about_loss = probes.about_loss
    slowdowns: list[str] = []
    if probes.couples_examples and not trial.is_grouped:
        about_loss = coupling_warning(about_loss, trial)
        slowdowns += slowdown_warnings(trial.pattern.workload, trial.config)
    warnings = [check_warning(about_loss), *slowdowns] if about_loss and runner.is_thorough else []
    warnings += probes.warnings
    min_batch = min_batch or probes.least_examples
    if min_batch > 1:
        warnings += batch_norm_warnings(trial, min_batch)
    warns_of_loss = bool(about_loss) and runner.is_thorough and not trial.is_private  # it would quote the data
    return DivisionFindings(probes, about_loss, warns_of_loss, min_batch, warnings, is_fixed)


def run_probes(trial: TriedTask, runner: CheckRunner, key: str) -> ProbeResults:
    runner.run(trial, [DividedBatch()])
    outcome = runner.outcomes.get(Check.DIVIDED_BATCH)
    warnings = runner.run(trial, WORKER_CHECKS)
    return ProbeResults(
        key=key,
        about_loss=finding_of(outcome),
        couples_examples=shows_coupling(outcome),
        is_divisible=agrees(outcome),
        division=runner.division,
        unchecked=runner.unchecked(),
        warnings=warnings,
        least_examples=min_batch_size(trial.task, trial.model, trial.load) if runner.may_normalize else 1,
    )


def needs_fixed_validation(trial: TriedTask, runner: CheckRunner, probes: ProbeResults) -> bool:
    """Return True if the run's validation batches must not depend on its workers, because the loss compares examples.

    A run that divides no batch is probed too, so that its scores can be compared with those of more workers.
    """
    if trial.config.fixes_validation_batches is not None:
        return trial.config.fixes_validation_batches
    if trial.global_batch.gathers or not trial.batches.validation:
        return False
    check = DividedBatch()
    if check.applies(trial, runner):
        return bool(probes.couples_examples)
    with passes_for(check.name):
        return shows_coupling(attempt(partial(check.run, trial, runner), trial.is_private))


def results_key(trial: TriedTask, runner: CheckRunner, samples: list[Sample]) -> str:
    """Return a digest of what the results depend on, besides the task's code."""
    versions = [__version__, str(torch.__version__)]
    task: list[object] = [
        trial.config.task.options,
        trial.config.task.pickled,
        f"{trial.step.loss:.5g}",
        trial.evaluation.shapes,
    ]
    data = [trial.batches.data.num_train, trial.batches.data.num_test, samples]
    layout = [trial.config.pattern, trial.num_local_batches, runner.is_split, runner.chooses_sizes, runner.limit]
    layout.append(runner.whole_size)
    if read_fields(trial.task):
        task.append(trial.timeline.total_steps)
    return fingerprint(
        repr([versions, task, data, layout, trial.pattern.step_options.autocast_dtype, runner.is_thorough])
    )


def batch_norm_warnings(trial: TriedTask, min_batch: int) -> list[str]:
    """Return warnings about workers that may get fewer than the ``min_batch`` examples that BatchNorm needs."""
    name = trial.name
    pattern = trial.pattern
    config = trial.config
    warnings = []
    if trial.loss_gathers and trial.num_local_batches > 1:
        warnings.append(
            f"{name} uses weft.gather with BatchNorm, which normalizes each local batch separately. A worker with one "
            "example adds a second, which is gathered too. Use nn.SyncBatchNorm.convert_sync_batchnorm(model)."
        )
    may_join = config.max_workers if pattern.capabilities.is_elastic else 0  # a resize has its own preflight
    max_workers = pattern.workload.num_local_batches(max(config.workers, may_join))
    if not pattern.workload.forms_own_batches and config.batch < min_batch * max_workers:
        warnings.append(
            f"batch={config.batch} leaves some of {max_workers} workers a single example, which BatchNorm cannot "
            f"normalize. They compute it together with a second example. Use --batch {min_batch * max_workers} or more "
            "to avoid that."
        )
    return [with_page(text, "allreduce") for text in warnings]
