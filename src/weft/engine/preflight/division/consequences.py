"""Descriptions of how a run divides its batches, for the warnings and notes about its loss."""

from __future__ import annotations

from weft.engine.preflight.probes.global_batch import microbatch_flag, why_no_global_batch
from weft.engine.preflight.request import RequestedRun
from weft.engine.preflight.tried_task import TriedTask
from weft.utils.manual_pages import first_sentences, with_page

UNDIVIDED_PIPELINE = "The pipeline does not divide batches into micro-batches, so its stages wait for each other."


def dividers(trial: TriedTask, is_coupled: bool) -> list[str]:
    """Return the parts into which the run divides a batch. A pipeline chooses no micro-batches for a coupled loss."""
    workload = trial.pattern.workload
    workers = trial.config.workers
    parts = []
    if trial.num_local_batches > 1:
        parts.append("workers" if trial.num_local_batches == workers else "local batches")
    if workload.chooses_microbatches(workers):
        has_microbatches = not is_coupled
    else:
        has_microbatches = workload.planned_microbatches(0, trial.config) > 1
    if has_microbatches or trial.is_grouped:
        parts.append("micro-batches")
    return parts


def averaged_parts(trial: TriedTask) -> str:
    """Name the parts whose losses the run averages. The default is micro-batches, which Weft may add later."""
    clients = ["clients"] if trial.pattern.workload.forms_own_batches else []
    return " and ".join([*clients, *dividers(trial, is_coupled=False)]) or "micro-batches"


def dependence(trial: TriedTask) -> str:
    """Return the clause that ends the first sentence about a coupled loss, or "" if the run divides no batch."""
    parts = dividers(trial, is_coupled=True)
    return f", so the result depends on the number of {' and '.join(parts)}" if parts else ""


def whole_batch_remedy(trial: TriedTask, may_gather: bool) -> str:
    """Return the sentence that says how to keep each batch together, or "" if no option of the run divides it."""
    pattern = trial.pattern
    config = trial.config
    flags = pattern.workload.whole_batch_flags(config.workers)
    if not flags:
        return ""
    aim = "keep each client's batch together" if pattern.workload.forms_own_batches else "match a single process"
    remedy = f"To {aim}, use {' and '.join(flags)}"
    can_gather = not (why_no_global_batch(pattern, config) or microbatch_flag(pattern, config))
    if may_gather and can_gather and trial.num_local_batches > 1:
        remedy += ", or collect the examples of all workers with weft.gather"
    return f"{remedy}."


def describe_declared(trial: TriedTask, subject: str) -> str:
    """Return the plan's note about a loss, or a term of it, that compares examples on purpose."""
    parts = dividers(trial, is_coupled=True)
    if "micro-batches" in parts:
        compared = "each micro-batch"
    elif parts:
        is_even = trial.config.batch % trial.num_local_batches == 0
        compared = f"each local batch of {'' if is_even else 'up to '}{trial.local_batch:,}"
    elif trial.pattern.workload.forms_own_batches:
        compared = "one client's batch"
    else:
        compared = f"the whole batch of {trial.config.batch:,}"
    return f"{subject} compares the examples of {compared}{dependence(trial)}."


def has_idle_stages(run: RequestedRun) -> bool:
    """Return True if a coupled loss keeps the run's pipeline from choosing micro-batches."""
    return run.pattern.workload.chooses_microbatches(run.config.workers)


def undivided_warning(finding: str, needs_count: bool = False) -> str:
    """Return the warning about a pipeline that has chosen a single micro-batch because of ``finding``."""
    remedy = "Define num_examples to allow them, or confirm" if needs_count else "Confirm"
    text = f"{first_sentences(finding, 1)} {UNDIVIDED_PIPELINE} {remedy} this with -o microbatches=1."
    return with_page(text, "pipeline")


def depends_on_finding(trial: TriedTask) -> bool:
    """Return True if a finding about the loss affects the run, or Weft's choices for it."""
    return bool(dividers(trial, is_coupled=False)) or trial.pattern.workload.forms_own_batches
