"""The phase that checks whether dividing a batch changes a task's result. It takes most of a preflight's time."""

from __future__ import annotations

from typing import Literal, NamedTuple

import torch
from msgspec.structs import replace

from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.preflight.division import consequences
from weft.engine.preflight.division.weighting import check_reduction, describe_weighting, is_summed
from weft.engine.preflight.outcome import (
    Cause,
    Failed,
    agrees,
    shows_comparison,
    shows_coupling,
    shows_wrong_weights,
)
from weft.engine.preflight.phases.checks import WORKER_CHECKS, CheckRunner, DividedBatch, division_error
from weft.engine.preflight.probes.batch_norm import min_batch_size
from weft.engine.preflight.tried_task import TriedTask
from weft.task_support.progress import read_fields
from weft.utils.manual_pages import first_sentences, with_page
from weft.utils.run_origin import ProbeResults, Sample
from weft.verification import Check, check_warning
from weft.version import __version__


class DivisionFindings(NamedTuple):
    """The results of the probes, and what they mean for this run."""

    probes: ProbeResults
    min_batch: int
    warnings: list[str]
    needs_fixed_validation: bool | None = None


NOT_PROBED = DivisionFindings(ProbeResults(key=""), min_batch=1, warnings=[])


def check_batch_division(
    trial: TriedTask, runner: CheckRunner, recorded: ProbeResults | None, samples: list[Sample], min_batch: int
) -> DivisionFindings:
    """Run the checks, or reuse the ``recorded`` results. ``min_batch`` is 0 unless it is already known.

    Raises:
        Incompatible: If the run would not train the task's function, and the task does not accept that.
    """
    check_reduction(trial)
    torch.set_num_threads(trial.threads.untimed)
    key = "" if trial.is_private else results_key(trial, runner, samples)
    probes = recorded
    if not key or probes is None or probes.key != key or probes.unchecked is None:
        probes = run_probes(trial, runner, key)
    torch.set_num_threads(trial.threads.timed)

    warnings = list(probes.warnings)
    min_batch = min_batch or probes.least_examples
    if min_batch > 1:
        warnings += batch_norm_warnings(trial, min_batch)
    is_fixed = trial.config.fixes_validation_batches
    return DivisionFindings(
        probes, min_batch, warnings, probes.needs_fixed_validation if is_fixed is None else is_fixed
    )


def run_probes(trial: TriedTask, runner: CheckRunner, key: str) -> ProbeResults:
    runner.run(trial, [DividedBatch()])
    outcome = runner.outcomes.get(Check.DIVIDED_BATCH)
    is_intended = trial.declares_comparison or bool(runner.exempt)
    is_coupled = is_intended or shows_coupling(outcome)

    # A run that divides no batch is probed only for its validation, whose scores must not depend on the workers.
    is_mistake = isinstance(outcome, Failed) and not (trial.declares_comparison and shows_comparison(outcome))
    if not runner.is_split or (is_intended and not is_mistake):
        runner.outcomes.pop(Check.DIVIDED_BATCH, None)
        outcome = None
    results = ProbeResults(
        key=key,
        couples_examples=is_intended or isinstance(outcome, Failed),
        is_divisible=agrees(outcome),
        division=None if outcome is None else runner.division,
        weighting=runner.weighting,
        needs_fixed_validation=is_coupled and bool(trial.batches.validation) and not trial.global_batch.gathers,
    )
    if isinstance(outcome, Failed) and consequences.depends_on_finding(trial):
        results = with_difference(trial, results, outcome)
    elif is_intended:
        results = with_intended_comparison(trial, results, runner.exempt)

    warnings = list(results.warnings) if runner.is_thorough else []
    if results.couples_examples and trial.config.balance == "auto" and runner.is_thorough and not trial.is_grouped:
        text = "--balance auto keeps the local batches equal, because a smaller one would change the loss."
        warnings.append(with_page(text, "allreduce"))
    warnings += runner.run(trial, WORKER_CHECKS)
    return replace(
        results,
        unchecked=runner.unchecked(),
        warnings=warnings,
        notes=[*(describe_weighting(trial, runner.weighting) if runner.is_split else []), *results.notes],
        least_examples=min_batch_size(trial.task, trial.model, trial.load) if runner.may_normalize else 1,
    )


def with_intended_comparison(trial: TriedTask, results: ProbeResults, exempt: str) -> ProbeResults:
    subject = f"{trial.name}.loss" if trial.declares_comparison else exempt
    note = consequences.describe_declared(trial, subject)
    notes = [note, consequences.UNDIVIDED_PIPELINE] if consequences.has_idle_stages(trial) else [note]
    return replace(results, about_loss=note if consequences.depends_on_finding(trial) else "", notes=notes)


def with_difference(trial: TriedTask, results: ProbeResults, failure: Failed) -> ProbeResults:
    """Stop the run, or add the warning or the note about a batch whose loss differs from that of its parts."""
    finding = failure.finding
    if shows_coupling(failure) and not trial.is_grouped:
        remedy = consequences.whole_batch_remedy(trial, may_gather=failure.cause is Cause.COUPLING)
        finding = f"{finding} {remedy}".rstrip()
    results = replace(results, about_loss=finding)

    response = response_to(trial, failure)
    if response == "stop":
        raise division_error(trial, finding)
    if response == "warn":
        is_divided = bool(consequences.dividers(trial, is_coupled=True))
        may_show = is_divided and not trial.is_private  # it would quote the data
        return replace(results, warnings=[check_warning(finding)], warns_of_loss=may_show)
    if response == "undivide":
        return replace(results, warnings=[consequences.undivided_warning(finding, shows_wrong_weights(failure))])
    if trial.is_private:
        return replace(
            results, notes=[f"{trial.name}.loss depends on which examples are together in a client's batch."]
        )
    idle = [consequences.UNDIVIDED_PIPELINE] if consequences.has_idle_stages(trial) else []
    return replace(results, notes=[first_sentences(finding, 1), *idle])


def response_to(trial: TriedTask, failure: Failed) -> Literal["stop", "warn", "undivide", "note"]:
    """Decide what a confirmed difference between a batch and its parts means for this run."""
    parts = consequences.dividers(trial, is_coupled=True)
    if trial.is_private:  # its privacy level decides whether it can train such a loss
        return "warn" if parts or shows_wrong_weights(failure) else "note"
    if trial.accepts_division or (is_summed(failure) and trial.config.reduction == "mean"):
        return "note"
    if trial.is_grouped:  # the probe of the grouping rejects the task
        return "note"
    if trial.pattern.workload.trains_one_model:
        return "stop" if parts else "undivide"

    # Each worker or client trains a model on its own batches, so only its micro-batches can change its loss.
    if shows_comparison(failure):
        return "note"
    if "micro-batches" in parts:
        return "stop"
    return "warn" if shows_wrong_weights(failure) else "note"  # they decide how much each model counts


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
    layout += [trial.config.reduction, trial.config.balance, trial.pattern.workload.trains_one_model]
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
