"""The phase that tries each part of training once: a step, the hooks, an evaluation and the loading of batches."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import nn

from weft.engine.facts import LoadingFacts
from weft.engine.feed.host_counts import has_own_count
from weft.engine.model.huggingface_meta import export_warning, huggingface_meta
from weft.engine.model.running_buffers import BufferWriteDetector, batch_norm_statistics
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.block_options import recomputed_bytes
from weft.engine.preflight.data import assign_examples, describe_stream
from weft.engine.preflight.few_examples import SOME, activation_bytes
from weft.engine.preflight.loading import probe_loading
from weft.engine.preflight.mixed_precision import half_precision_warnings
from weft.engine.preflight.model import eval_mode_warning
from weft.engine.preflight.optimizer import check_without_optimizer
from weft.engine.preflight.phases.setup import Setup, Workspace
from weft.engine.preflight.probes.batch_norm import SINGLE_EXAMPLE_ERROR, min_batch_size
from weft.engine.preflight.probes.global_batch import GatherCalls, check_gather
from weft.engine.preflight.probes.grouping import GroupingProbe
from weft.engine.preflight.probes.restart_state import RestartFindings, RestartProbe
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.step_cost import LIGHT_BYTES
from weft.engine.preflight.task_hooks import try_after_update
from weft.engine.preflight.trial_batches import BatchLimits, TrialBatches, probe_source
from weft.engine.preflight.trial_evaluation import TrialEvaluation, check_picture
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.trial_step import StepFindings, TrialStep, Unlabeled
from weft.engine.preflight.tried_task import EvaluationFindings, Threads, TriedTask
from weft.engine.step.global_batch.gather import gathering
from weft.engine.step_options import is_division_fitted, validation_batch_size
from weft.errors import Incompatible, TaskError, WeftError
from weft.machine.allocator import reuse_memory_between_steps
from weft.machine.out_of_memory import begin_phase, in_phase
from weft.machine.resource_limits import usable_cores
from weft.utils.manual_pages import with_page
from weft.utils.status import report_status


class BatchPlan(NamedTuple):
    """The batches of the trial step."""

    batches: TrialBatches
    grouping: GroupingProbe
    microbatch: int
    min_batch: int  # the smallest batch that the model accepts, or 0 if that has not been probed


class TrainingFindings(NamedTuple):
    """The findings of ``try_training`` that no check needs."""

    stepper: TrialOptimizer
    config_changes: dict[str, Any]
    recomputed_bytes: int  # for one micro-batch
    unsaved_by_hook: str  # a warning if ``after_update`` changes state that checkpoints omit
    restart: RestartFindings
    warnings: list[str]  # about the data, the model and the hooks


class FirstStep(NamedTuple):
    findings: StepFindings
    batch: Any
    examples: int  # in that batch
    microbatch: int
    gathers: bool


def plan_batches(request: PreflightRequest, workspace: Workspace, setup: Setup) -> BatchPlan:
    """Create the source of batches, and choose the size of the trial step's batch."""
    task = request.task
    model = setup.model.model
    report_status("Checking the task with a trial step")
    begin_phase("passes")
    limits = BatchLimits.of(request, model)
    batches = TrialBatches(request, setup.data.data, limits, workspace.device, setup.model.casting)
    min_batch = 0
    if batches.data.has_lone_examples:  # BatchNorm may reject them
        min_batch = min_batch_size(task, model, batches.train)
        batches.data = assign_examples(batches.data, task, request.pattern, request.config, min_batch)
    grouping = GroupingProbe(task, model, batches.data, batches.train, request.pattern, request.config)
    microbatch = grouping.trial_size(limits.microbatch, setup.data.hooks, workspace.worker_device.type)
    return BatchPlan(batches, grouping, microbatch, min_batch)


def try_training(
    request: PreflightRequest, workspace: Workspace, setup: Setup, plan: BatchPlan
) -> tuple[TriedTask, TrainingFindings]:
    """Run the trial step and the trial evaluation. An error in either one rejects the task."""
    task = request.task
    pattern = request.pattern
    model = setup.model.model
    optimizer = setup.optimizer.optimizer
    hooks = setup.data.hooks
    batches = plan.batches

    # Take one step.
    buffers = BufferWriteDetector(model, request.name)
    stepper = TrialOptimizer(optimizer, pattern.capabilities.splits_model, keeps_gradients="after_update" in hooks)
    threads = use_idle_cores(request, workspace, model, stepper)
    restart = RestartProbe(task, model, optimizer, hooks)
    step = try_step(request, setup, plan, stepper, buffers)
    config_changes = {} if request.is_private else setup.model.configs.changes()
    findings = step.findings
    batch = step.batch
    if step.examples < step.microbatch:
        with gathering(GatherCalls()):
            findings = findings._replace(activation_bytes=activation_bytes(model, batches, step.microbatch))
        batch = batches.of_size(step.microbatch)
    recomputed = 0
    if "recompute" in pattern.step_options.block_options:
        uses_heap = workspace.worker_device.type == "cpu" and not pattern.capabilities.splits_model
        recomputed = recomputed_bytes(task, model, batch, uses_heap)

    # Run what follows a step.
    with stepper.showing_update():
        unsaved_by_hook = try_after_update(task, model, optimizer, pattern, hooks)
        restart_findings = restart.finish(step.batch, pattern.workload.divides_optimizer(request.config.workers))
    findings = findings._replace(changed_variables=restart.changed_variables())
    if findings.loss_writes and pattern.capabilities.is_elastic:
        restart_findings = restart_findings._replace(has_stateful_loss=restart.is_loss_stateful(step.batch))
    evaluation, gathers = try_evaluation(request, setup, batches, step)
    if not pattern.capabilities.workers_run_optimizer:
        check_without_optimizer(task, model, step.batch, setup.optimizer.earlier_attributes)
    written_buffers = buffers.written()  # includes the evaluation's writes, since they are discarded
    if pattern.capabilities.is_synchronous:
        written_buffers |= batch_norm_statistics(model)

    # Try the loading, and prepare it for the checks.
    torch.set_num_threads(threads.timed)
    loading = try_loading(request, batches)
    loader = batches.repeatable(batches.data.train, fetches_singly=loading.seeding == "example")
    load, available = probe_source(batches.data, loader if request.is_private else batches.train)
    tried = TriedTask(
        task,
        pattern,
        request.config,
        model=model,
        params=setup.model.params,
        optimizer=optimizer,
        schedule=setup.optimizer.schedule,
        timeline=setup.data.timeline,
        threads=threads,
        batches=batches,
        loader=loader,
        load=load,
        available=available,
        is_grouped=plan.grouping.grouping is not None,
        microbatch=step.microbatch,
        batch=batch,
        first_batch=step.batch,
        first_examples=step.examples,
        step=findings,
        evaluation=evaluation,
        loading=loading,
        global_batch=replace(setup.model.global_batch, gathers=gathers),
        loss_gathers=step.gathers,
        written_buffers=written_buffers,
    )
    warnings = setup_warnings(tried, [*setup.model.warnings, *setup.data.hook_warnings], workspace.worker_device)
    return tried, TrainingFindings(stepper, config_changes, recomputed, unsaved_by_hook, restart_findings, warnings)


def use_idle_cores(
    request: PreflightRequest, workspace: Workspace, model: nn.Module, stepper: TrialOptimizer
) -> Threads:
    """Let the untimed passes of a slow model use the cores of the workers, which have not started yet."""
    cores = max(1.0, usable_cores() / request.config.threads)
    other_workers = min(request.per_host, int(cores)) - 1 if workspace.worker_device.type == "cpu" else 0
    is_slow = workspace.device.type == "cpu" and Abridgement.of(model).param_bytes > LIGHT_BYTES
    timed = torch.get_num_threads()
    untimed = timed * (1 + other_workers) if is_slow else timed

    workspace.stack.callback(torch.set_num_threads, timed)
    if is_slow and not request.pattern.capabilities.splits_model:
        reuse_memory_between_steps(workspace.device.type, request.pattern.name)
    if not stepper.in_parts and request.per_host == request.config.workers:  # hosts compare their first losses
        torch.set_num_threads(untimed)
    return Threads(cores, other_workers, timed, untimed)


def try_step(
    request: PreflightRequest, setup: Setup, plan: BatchPlan, stepper: TrialOptimizer, buffers: BufferWriteDetector
) -> FirstStep:
    """Run the trial step. If a few examples fail or leave out a part of the model, use a whole micro-batch.

    If BatchNorm rejects a micro-batch of one example, use two, as the workers do. If a batch has no labels,
    use a later one.
    """
    batches = plan.batches
    microbatch = plan.microbatch
    gathered = GatherCalls()
    has_declared_state = "state_dict" in setup.data.hooks
    is_split = not request.is_single
    examples = trial_examples(request, plan)
    has_searched = has_own_count(request.task) or request.is_private  # for a batch with labels
    while True:
        batch = batches.of_size(examples)
        try:
            with gathering(gathered):
                step = TrialStep(request.task, request.pattern, setup.model.model, setup.model.params, stepper, buffers)
                passes = step.run_passes(batch, batches.train.missing, is_split)
                if step.is_empty(passes):
                    batches.model = None if has_searched else setup.model.model  # one search is enough
                    if not has_searched:
                        has_searched = True
                        continue
                if examples < microbatch and step.has_unused_parameters(passes):
                    examples = microbatch
                    passes = step.run_passes(batches.of_size(examples), batches.train.missing, is_split)
                other_batch = partial(batches.of_size, examples, from_end=True) if is_split else None
                findings = step.finish(passes, other_batch, has_declared_state)
            return FirstStep(findings, passes.batch, examples, microbatch, bool(gathered))
        except Unlabeled:
            if has_searched:
                raise
            has_searched = True
            batches.model = setup.model.model
        except Exception as error:
            # For example, a triplet loss has no gradient if the few examples contain no pair of the same class.
            has_no_gradient = all(p.grad is None for p in setup.model.params.values())
            may_need_more = not isinstance(error, WeftError) or (isinstance(error, TaskError) and has_no_gradient)
            if microbatch == 1 and request.local_batch > 1 and SINGLE_EXAMPLE_ERROR in str(error):
                microbatch = 2
            elif examples == microbatch or not may_need_more:
                raise
            examples = microbatch


def trial_examples(request: PreflightRequest, plan: BatchPlan) -> int:
    """Return the size of the trial step's batch.

    A micro-batch shows whether a worker's step fits in memory. If several workers compute it together, it shows no such
    thing, and costs the steps of them all.
    """
    is_shared = request.pattern.capabilities.splits_model and request.num_local_batches < request.config.workers
    has_own_batches = plan.grouping.grouping is not None or bool(plan.batches.data.sampled)
    if is_shared and not (has_own_batches or request.is_compiled or is_division_fitted(request.config)):
        return min(plan.microbatch, SOME)
    return plan.microbatch


def try_evaluation(
    request: PreflightRequest, setup: Setup, batches: TrialBatches, step: FirstStep
) -> tuple[EvaluationFindings, bool]:
    """Return the findings of the trial evaluation, and whether it or the loss calls ``weft.gather``."""
    task = request.task
    config = request.config
    evaluation = TrialEvaluation(
        request,
        setup.model.model,
        batches.validation,
        validation_batch_size(config.eval_batch, step.microbatch),
        setup.data.timeline,
    )
    gathered = GatherCalls()
    creates_state = "after_update" in setup.data.hooks or bool(step.findings.changed_attributes)
    with gathering(gathered), in_phase("validation"):
        findings = evaluation.run(setup.model.params, creates_state)
    gathers = step.gathers or bool(gathered)
    if gathers:
        check_gather(task, request.pattern, config)
        if config.eval_batch:
            raise Incompatible(
                f"--eval-batch cannot be applied, because {request.name} calls weft.gather and its metrics are defined "
                "on global batches. Remove the option."
            )
    capabilities = request.pattern.capabilities
    has_whole_model = capabilities.workers_run_optimizer and not capabilities.splits_model
    if has_whole_model and not task.private_data:  # other runs render no pictures
        check_picture(task, setup.model.model)
    return findings, gathers


def try_loading(request: PreflightRequest, batches: TrialBatches) -> LoadingFacts:
    data = batches.data
    config = request.config
    loading = probe_loading(request.task, data, request.pattern, config, batches.limits)
    if data.first is not None:
        data.notes.append(describe_stream(data.train, config, loading))
    if config.loaders and loading.why_in_worker:
        text = f"--loaders {config.loaders} starts no processes, because {loading.why_in_worker}."
        data.warnings.append(with_page(text, "loaders"))
    return loading


def setup_warnings(trial: TriedTask, earlier: list[str], worker_device: torch.device) -> list[str]:
    """Return the warnings about the data, the model and the hooks. They need no further calls of the task."""
    model = trial.model
    name = trial.name
    autocast = trial.pattern.step_options.autocast_dtype
    by_page: dict[str, Iterable[str]] = {
        "recipes": [*earlier, trial.evaluation.warning],
        "troubleshooting": [eval_mode_warning(model, name)],
        "pretrained": [export_warning(huggingface_meta(model))],
        "data": dict.fromkeys(trial.batches.data.warnings),
        "mixed_precision": half_precision_warnings(
            name, trial.params, trial.step.backward_dtypes, autocast, worker_device
        ),
    }
    return [with_page(text, page) for page, texts in by_page.items() for text in texts if text]
