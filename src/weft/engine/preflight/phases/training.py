"""The phase that tries each part of training once: a step, the hooks, an evaluation and the loading of batches."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

import torch

from weft.engine.feed.batches import BatchLoader
from weft.engine.model.parameters import gradient_hook_warning, max_norm_warning
from weft.engine.model.running_buffers import BufferWriteDetector
from weft.engine.preflight.block_options import recomputed_bytes
from weft.engine.preflight.data import describe_stream, drop_small_clients
from weft.engine.preflight.loading import probe_loading
from weft.engine.preflight.mixed_precision import half_precision_warnings
from weft.engine.preflight.model import eval_mode_warning, microbatch_size
from weft.engine.preflight.optimizer import check_without_optimizer
from weft.engine.preflight.phases.setup import ModelSetup, OptimizerSetup
from weft.engine.preflight.probes.batches import SINGLE_EXAMPLE_ERROR, min_batch_size
from weft.engine.preflight.probes.global_batch import GatherCalls, check_gather
from weft.engine.preflight.probes.grouping import GroupingProbe
from weft.engine.preflight.step_cost import LIGHT_BYTES
from weft.engine.preflight.task_hooks import drop_hook, tested_name_warnings, try_after_update
from weft.engine.preflight.trial_evaluation import check_picture, trial_evaluation
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.trial_state import Threads, Trial
from weft.engine.preflight.trial_step import TrialStep
from weft.engine.step.global_batch.gather import gathering
from weft.errors import Incompatible
from weft.machine.allocator import reuse_memory_between_steps
from weft.machine.out_of_memory import begin_phase, in_phase
from weft.machine.resource_limits import usable_cores
from weft.utils.manual_pages import with_page
from weft.utils.status import report_status


class TrainingFindings(NamedTuple):
    """The findings of ``try_training`` that no check needs."""

    config_changes: dict[str, Any]
    recomputed_bytes: int  # for one micro-batch
    unsaved_by_hook: str  # a warning if ``after_update`` changes state that checkpoints omit


def try_training(trial: Trial, model_setup: ModelSetup, optimizer_setup: OptimizerSetup) -> TrainingFindings:
    """Run the trial step and the trial evaluation. An error in either one rejects the task."""
    task = trial.task
    pattern = trial.pattern
    model = trial.model
    report_status("Checking the task with a trial step")
    begin_phase("passes")
    plan_batches(trial)

    # Take one step.
    buffers = BufferWriteDetector(model, trial.name)
    has_hook = "after_update" in trial.hooks
    trial.stepper = TrialOptimizer(trial.optimizer, pattern.capabilities.splits_model, keeps_gradients=has_hook)
    use_idle_cores(trial)
    try_step(trial, buffers)
    config_changes = {} if trial.is_private else model_setup.configs.changes()
    recomputed = 0
    if "recompute" in pattern.step_options.block_options:
        recomputed = recomputed_bytes(task, model, trial.batch)

    # Run what follows a step.
    trial.validation = {
        name: BatchLoader(dataset, task, trial.device, trial.casting)
        for name, dataset in trial.data.validation_sets.items()
    }
    if "after_update" in trial.hooks_called_by_task:
        trial.hook_warnings += drop_hook(task, trial.hooks, "after_update")
    with trial.stepper.showing_update():
        unsaved_by_hook = try_after_update(task, model, trial.optimizer, pattern, trial.hooks)
    try_evaluation(trial)
    if not pattern.capabilities.workers_run_optimizer:
        check_without_optimizer(task, model, trial.batch, optimizer_setup.earlier_attributes)
    trial.written_buffers = buffers.written()  # includes the evaluation's writes, since they are discarded

    torch.set_num_threads(trial.threads.timed)
    try_loading(trial)
    return TrainingFindings(config_changes, recomputed, unsaved_by_hook)


def plan_batches(trial: Trial) -> None:
    """Create the loader of training batches, and choose the size of the trial step's batch."""
    trial.batches = BatchLoader(trial.data.train, trial.task, trial.device, trial.casting)
    trial.min_batch = 0
    if 1 in trial.data.clients:  # BatchNorm may reject a client with one example
        trial.min_batch = min_batch_size(trial.task, trial.model, trial.batches)
        trial.data = drop_small_clients(trial.data, trial.task, trial.config, trial.pattern, trial.min_batch)
    trial.grouping = GroupingProbe(trial.task, trial.model, trial.data, trial.batches, trial.pattern, trial.config)
    microbatch = microbatch_size(trial.model, trial.pattern, trial.config)
    trial.microbatch = trial.grouping.trial_size(microbatch, trial.hooks, trial.worker_device.type)


def use_idle_cores(trial: Trial) -> None:
    """Let the untimed passes of a slow model use the cores of the workers, which have not started yet."""
    per_host = trial.request.per_host
    cores = max(1.0, usable_cores() / trial.config.threads)
    other_workers = min(per_host, int(cores)) - 1 if trial.worker_device.type == "cpu" else 0
    is_slow = trial.device.type == "cpu" and trial.abridgement.param_bytes > LIGHT_BYTES
    timed = torch.get_num_threads()
    untimed = timed * (1 + other_workers) if is_slow else timed
    trial.threads = Threads(cores, other_workers, is_slow, timed, untimed)

    trial.stack.callback(torch.set_num_threads, timed)
    if is_slow and not trial.pattern.capabilities.splits_model:
        reuse_memory_between_steps(trial.device.type, trial.pattern.name)
    if not trial.stepper.in_parts and per_host == trial.config.workers:  # hosts compare their first losses
        torch.set_num_threads(untimed)


def try_step(trial: Trial, buffers: BufferWriteDetector) -> None:
    """Run the trial step. If BatchNorm rejects a micro-batch of one example, use two, as the workers do."""
    gathered = GatherCalls()
    has_declared_state = "state_dict" in trial.hooks
    while True:
        trial.batch = trial.batch_of(trial.microbatch)
        trial.other_batch = None if trial.is_single else partial(trial.batch_of, trial.microbatch, from_end=True)
        try:
            with gathering(gathered):
                step = TrialStep(trial.task, trial.pattern, trial.model, trial.params, trial.stepper, buffers)
                trial.step = step.run(trial.batch, trial.batches.missing, trial.other_batch, has_declared_state)
            break
        except ValueError as error:
            can_grow = trial.microbatch == 1 and trial.local_batch > 1
            if not (can_grow and SINGLE_EXAMPLE_ERROR in str(error)):
                raise
            trial.microbatch = 2
    trial.loss_gathers = bool(gathered)


def try_evaluation(trial: Trial) -> None:
    gathered = GatherCalls()
    with gathering(gathered), in_phase("validation"):
        trial.evaluation = trial_evaluation(trial)
    trial.gathers = trial.loss_gathers or bool(gathered)
    if trial.gathers:
        check_gather(trial.task, trial.pattern, trial.config)
        if trial.config.eval_batch:
            raise Incompatible(
                f"--eval-batch cannot be applied, because {trial.name} calls weft.gather and its metrics are defined "
                "on global batches. Remove the option."
            )
    capabilities = trial.pattern.capabilities
    has_whole_model = capabilities.workers_run_optimizer and not capabilities.splits_model
    if has_whole_model and not trial.task.private_data:  # other runs render no pictures
        check_picture(trial.task, trial.model)


def try_loading(trial: Trial) -> None:
    data = trial.data
    config = trial.config
    loading = probe_loading(trial.task, data, trial.pattern, config)
    if data.first is not None:
        data.notes.append(describe_stream(data.train, config, loading))
    if config.loaders and loading.why_in_worker:
        text = f"--loaders {config.loaders} starts no processes, because {loading.why_in_worker}."
        data.warnings.append(with_page(text, "loaders"))
    trial.loading = loading


def setup_warnings(trial: Trial, model_setup: ModelSetup) -> list[str]:
    """Return the warnings about the data, the model and the hooks. They need no further calls of the task."""
    model = trial.model
    name = trial.name
    autocast = trial.pattern.step_options.autocast_dtype
    by_page: dict[str, Iterable[str]] = {
        "recipes": [
            *model_setup.warnings,
            *trial.hook_warnings,
            trial.evaluation.warning,
            *tested_name_warnings(trial.task),
        ],
        "troubleshooting": [eval_mode_warning(model, name)],
        "equivalence": [
            gradient_hook_warning(model, name, trial.num_local_batches),
            max_norm_warning(model, name, trial.num_local_batches),
        ],
        "data": dict.fromkeys(trial.data.warnings),
        "mixed_precision": half_precision_warnings(
            name, trial.params, trial.step.backward_dtypes, autocast, trial.worker_device
        ),
    }
    return [with_page(text, page) for page, texts in by_page.items() for text in texts if text]
