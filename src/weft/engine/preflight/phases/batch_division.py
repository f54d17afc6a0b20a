"""The phase that checks whether dividing a batch changes a task's result. It takes most of a preflight's time."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch

from weft.engine.checks.trial_pass import passes_for
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.preflight.division import consequences
from weft.engine.preflight.outcome import Cause, Failed, agrees, attempt, finding_of, shows_comparison, shows_coupling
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
    warns_of_loss: bool  # the warnings include it, it may be shown, and the run divides its batches
    min_batch: int
    warnings: list[str]
    needs_fixed_validation: bool | None = None
    notes: Sequence[str] = ()  # for the plan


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

    is_divided = bool(consequences.dividers(trial, bool(probes.couples_examples)))
    warning = loss_warning(trial, probes, is_divided) if runner.is_thorough else ""
    warnings = [check_warning(warning)] if warning else []
    notes: list[str] = []
    if probes.couples_examples and not trial.is_grouped:
        notes += coupling_notes(trial, has_warning=bool(warning))
        warnings += slowdown_warnings(trial) if runner.is_thorough else []
    warnings += probes.warnings
    min_batch = min_batch or probes.least_examples
    if min_batch > 1:
        warnings += batch_norm_warnings(trial, min_batch)

    about_loss = probes.about_loss
    if trial.declares_comparison:
        about_loss = about_loss or consequences.describe_declared(trial)
    is_consulted = trial.pattern.workload.forms_own_batches or consequences.has_idle_stages(trial)
    if probes.couples_examples and not (is_divided or is_consulted):
        about_loss = ""  # it affects neither this run nor Weft's choices for it
    warns_of_loss = bool(warning) and is_divided and not trial.is_private  # it would quote the data
    return DivisionFindings(probes, about_loss, warns_of_loss, min_batch, warnings, is_fixed, notes)


def loss_warning(trial: TriedTask, probes: ProbeResults, is_divided: bool) -> str:
    """Return the finding about the loss if it affects this run, and otherwise ""."""
    weights_clients = trial.pattern.workload.forms_own_batches and not probes.couples_examples
    return probes.about_loss if is_divided or weights_clients else ""


def coupling_notes(trial: TriedTask, has_warning: bool) -> list[str]:
    """Return what the plan says about a coupled loss, unless a warning says it."""
    if trial.declares_comparison:
        idle = [consequences.UNDIVIDED_PIPELINE] if consequences.has_idle_stages(trial) else []
        return [consequences.describe_declared(trial), *idle]
    if trial.pattern.workload.forms_own_batches and not has_warning:
        return [f"{trial.name}.loss depends on which examples are together in a client's batch."]
    return []


def slowdown_warnings(trial: TriedTask) -> list[str]:
    """Return a warning for each speedup that a coupled loss rules out."""
    warnings = []
    if consequences.has_idle_stages(trial) and not trial.declares_comparison:
        text = (
            f"{trial.name}.loss depends on which examples are together in a batch. {consequences.UNDIVIDED_PIPELINE} "
            "Confirm this with -o microbatches=1, or choose a higher number, which is faster but changes the loss."
        )
        warnings.append(with_page(text, "pipeline"))
    if trial.config.balance == "auto":
        text = "--balance auto keeps the local batches equal, because a smaller one would change the loss."
        warnings.append(with_page(text, "allreduce"))
    return warnings


def run_probes(trial: TriedTask, runner: CheckRunner, key: str) -> ProbeResults:
    runner.run(trial, [DividedBatch()])
    outcome = runner.outcomes.get(Check.DIVIDED_BATCH)
    is_mistake = isinstance(outcome, Failed) and not shows_comparison(outcome)
    if trial.declares_comparison and not is_mistake:
        runner.outcomes.pop(Check.DIVIDED_BATCH, None)
        outcome = None
    about_loss = finding_of(outcome)
    if isinstance(outcome, Failed) and shows_coupling(outcome) and not trial.is_grouped:
        remedy = consequences.whole_batch_remedy(trial, may_gather=outcome.cause is Cause.COUPLING)
        about_loss = f"{about_loss} {remedy}".rstrip()
    warnings = runner.run(trial, WORKER_CHECKS)
    return ProbeResults(
        key=key,
        about_loss=about_loss,
        couples_examples=shows_coupling(outcome) or trial.declares_comparison,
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
    if trial.declares_comparison:
        return True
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
    layout += [runner.whole_size, consequences.dividers(trial, is_coupled=False), consequences.dependence(trial)]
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
