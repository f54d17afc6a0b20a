"""The phases that build and validate the task's data, model and optimizer."""

from __future__ import annotations

import time
from contextlib import ExitStack
from typing import Any, NamedTuple

import psutil
import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import IterableDataset

from weft.config import Config
from weft.engine.facts import BuildFacts, Casting, DataCost, DatasetFact, GlobalBatchFacts
from weft.engine.feed.loading.epochs import has_set_epoch, parts_of
from weft.engine.feed.validation_sets import index_key
from weft.engine.inspection.fingerprints import initial_fingerprints, layers_digest
from weft.engine.model.config_changes import ConfigChanges
from weft.engine.model.devices import choose_device
from weft.engine.model.parameters import check_not_compiled
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import declared_schedule, scheduler_of
from weft.engine.optimizers.hyperparameters import record_hyperparameters
from weft.engine.optimizers.schedule_steps import ROUNDS
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.block_options import prepare_blocks
from weft.engine.preflight.data import Data, load_data
from weft.engine.preflight.data_samples import samples_of
from weft.engine.preflight.later_steps import Timeline
from weft.engine.preflight.learning_rates import DryRun, RunLength, find_lr_drop, largest_rate
from weft.engine.preflight.mixed_precision import autocasting, check_master_weights
from weft.engine.preflight.model import ModelBuilder, make_model, trainable
from weft.engine.preflight.optimizer import (
    check_optimizer,
    check_schedule,
    find_copied_model,
    held_parameters,
)
from weft.engine.preflight.probes.added_parameters import why_not as why_not_settled
from weft.engine.preflight.probes.global_batch import plan_batch_norm
from weft.engine.preflight.probes.own_collectives import recording_group_queries
from weft.engine.preflight.probes.unused_methods import near_miss_warnings, unused_method_notes
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import probe_sampler
from weft.engine.preflight.task_hooks import find_hooks, initial_state
from weft.engine.preflight.trial_step import describe_moved_parameter
from weft.engine.task_setup import adapt_model, begin_setup, seed_model
from weft.errors import Incompatible
from weft.machine.out_of_memory import begin_phase
from weft.machine.resource_limits import MemoryLimits, memory_left, memory_limits, usable_cores
from weft.task import Parameters, PerEpoch
from weft.task_support.members import guarding_after_update
from weft.task_support.progress import LENGTH_FIELDS, read_fields, set_progress
from weft.utils.run_origin import Sample
from weft.utils.run_record import RunRecord, plain_value
from weft.utils.status import report_status


class Workspace(NamedTuple):
    """The place of one attempt at the preflight. Closing ``stack`` restores the task's methods and the threads."""

    builder: ModelBuilder
    stack: ExitStack
    free_bytes: int
    device: torch.device
    worker_device: torch.device
    why_device: str


class DataSetup(NamedTuple):
    """The task's data and hooks, and the length of the run."""

    data: Data
    config: Config  # with the sampler's settings
    hooks: list[str]
    hook_warnings: list[str]
    samples: list[Sample]
    validation_facts: dict[str, DatasetFact]
    total_steps: int
    length: RunLength
    timeline: Timeline
    limits: MemoryLimits  # with the data, but without the model
    cost: DataCost


class ModelSetup(NamedTuple):
    """The model, and the findings about it before training."""

    model: nn.Module
    params: dict[str, nn.Parameter]  # the trainable ones
    casting: Casting
    configs: ConfigChanges
    initial_values: dict[str, str]
    layers: str
    global_batch: GlobalBatchFacts
    build: BuildFacts
    trainable_ratio: float  # see ``Abridgement``
    group_queries: set[str]  # the packages that ask whether torch.distributed is initialized
    warnings: list[str]


class OptimizerSetup(NamedTuple):
    """The optimizer and the scheduler, and the findings about them before their first step."""

    optimizer: torch.optim.Optimizer
    schedule: LRScheduler | None
    earlier_attributes: dict[str, Any]  # of the task, from before it built them
    moves_parameter: str
    copied_model: str
    record: RunRecord
    initial_state: str
    lr: Any
    largest_lr: float | None
    why_unsupported: str  # an error message, over which the errors of the trial step and the pattern take precedence
    lr_drop_step: int | None


class Setup(NamedTuple):
    """The results of the three phases."""

    data: DataSetup
    model: ModelSetup
    optimizer: OptimizerSetup


def open_workspace(request: PreflightRequest, builder: ModelBuilder, stack: ExitStack) -> Workspace:
    free_bytes = memory_left()
    worker_device, why = choose_device(request.config, request.pattern, request.per_host, request.shares_gpus)
    device = torch.device("cpu") if builder.uses_cpu else worker_device
    return Workspace(builder, stack, free_bytes, device, worker_device, why)


def prepare_data(request: PreflightRequest, workspace: Workspace) -> DataSetup:
    """Find the task's hooks, load its data, and determine the length of the run."""
    task = request.task
    pattern = request.pattern
    config = request.config
    workload = pattern.workload
    workspace.stack.enter_context(guarding_after_update(task))
    begin_setup(task, workspace.device)
    hooks, hook_warnings = find_hooks(task, pattern, config)
    hook_warnings += near_miss_warnings(task)

    report_status("Loading the data")
    begin_phase("data")
    is_spread = bool(config.hosts) or request.per_host < config.workers
    before = usage_now()
    data = load_data(task, pattern, config, request.known_indexes, is_spread)
    seconds, cpu_s, nbytes = (now - then for now, then in zip(usage_now(), before, strict=True))
    has_used_gpu = torch.cuda.is_initialized() and torch.cuda.max_memory_allocated() > 0
    cost = DataCost(
        device=workspace.worker_device.type,
        seconds=seconds,
        cpu_s=cpu_s,
        nbytes=int(nbytes),
        needs_plan=has_used_gpu or bool(LENGTH_FIELDS & read_fields(task)),
        cores=usable_cores(),
        free_bytes=memory_left(),
    )
    data.notes.extend(unused_method_notes(task, pattern, has_validation=data.test is not None))
    samples = [] if data.indexes else samples_of(data.train, data.first)  # shards are checked by their index
    validation_facts = {} if request.is_private else describe_validation_sets(data)

    # The sampler sees an estimate, because it determines the length of an epoch.
    estimate = workload.total_epochs(config.total_steps(data.num_train), data.num_train, config)
    set_progress(task, total_epochs=estimate)
    config = probe_sampler(task, data, pattern, config, has_sampler="train_sampler" in hooks)

    total_steps = config.total_steps(data.num_train)
    updates = workload.fixed_updates or total_steps
    length = RunLength(updates, ROUNDS if workload.has_rounds else config.epoch_lengths(data.num_train))
    steps_per_epoch = config.steps_per_epoch(data.num_train) if data.num_train else 0
    set_progress(task, total_steps=updates, total_epochs=length.epochs)
    return DataSetup(
        data=data,
        config=config,
        hooks=hooks,
        hook_warnings=hook_warnings,
        samples=samples,
        validation_facts=validation_facts,
        total_steps=total_steps,
        length=length,
        timeline=Timeline(updates, 1 if workload.has_rounds else steps_per_epoch),
        limits=memory_limits(),
        cost=cost,
    )


def usage_now() -> tuple[float, float, float]:
    return time.monotonic(), time.process_time(), psutil.Process().memory_info().rss


def describe_validation_sets(data: Data) -> dict[str, DatasetFact]:
    """Describe the validation sets, which another machine or a restarted job may have to match."""
    return {
        name: DatasetFact(len(dataset), [] if index_key(name) in data.indexes else samples_of(dataset))
        for name, dataset in data.validation_sets.items()
    }


def prepare_model(request: PreflightRequest, workspace: Workspace, data: Data) -> ModelSetup:
    """Build the model, and set it up as a worker would."""
    task = request.task
    report_status("Building the model")
    begin_phase("state")
    group_queries = set[str]()
    with recording_group_queries(group_queries):
        seed_model(request.config.seed)
        model, casting = make_model(request, workspace.builder, data, workspace.device)
        global_batch, norm_warning = plan_batch_norm(task, model, request.pattern, request.config)
        model = adapt_model(task, model, None, casting, global_batch)
        configs = ConfigChanges(model)
        initial_values = {} if request.is_private else initial_fingerprints(model)
        build = workspace.builder.build_facts(task, model, casting)
        apply_step_options(request, workspace, model)
    params = trainable(model, request.name)
    check_master_weights(request.name, params, request.pattern.step_options.autocast_dtype)
    return ModelSetup(
        model=model,
        params=params,
        casting=casting,
        configs=configs,
        initial_values=initial_values,
        layers=layers_digest(model),
        global_batch=global_batch,
        build=build,
        trainable_ratio=Abridgement.of(model).trainable_ratio,
        group_queries=group_queries,
        warnings=[norm_warning],
    )


def apply_step_options(request: PreflightRequest, workspace: Workspace, model: nn.Module) -> None:
    options = request.pattern.step_options
    device = workspace.device
    if options.block_options:
        check_not_compiled(model, request.name, in_place=True)
        prepare_blocks(request.task, model, options, workspace.worker_device)
    if options.autocast_dtype:
        # A CPU that stands in for a GPU may be over ten times slower in bfloat16 than in float32.
        only_if_needed = device != workspace.worker_device
        workspace.stack.enter_context(autocasting(request.task, options.autocast_dtype, device, only_if_needed))


def prepare_optimizer(request: PreflightRequest, data: DataSetup, model: ModelSetup) -> OptimizerSetup:
    """Build the optimizer and the scheduler, and find out what that does to the task and the model."""
    task = request.task
    params = model.params
    has_hook = "after_update" in data.hooks
    pointers = {n: p.data_ptr() for n, p in params.items()}
    earlier_attributes = dict(vars(task))
    held = held_parameters(task, has_hook)

    optimizer = build_optimizer(task, Parameters(params))
    moves_parameter = describe_moved_parameter(f"{request.name}.optimizer", params, pointers)
    check_optimizer(optimizer, params, request.name)
    copied_model = find_copied_model(task, model.model, held, has_hook)

    # A run may have more rounds than total_steps.
    schedule = declared_schedule(task, optimizer, max(data.total_steps, 100))
    check_schedule(schedule, request.name)
    if isinstance(schedule, PerEpoch):
        check_epochs_known(request, data)
    needs_lr_drop = request.pattern.resolver.needs_lr_drop
    return OptimizerSetup(
        optimizer=optimizer,
        schedule=scheduler_of(schedule),
        earlier_attributes=earlier_attributes,
        moves_parameter=moves_parameter,
        copied_model=copied_model,
        record=record_hyperparameters(optimizer, schedule),
        initial_state=initial_state(task, data.hooks),
        lr=plain_value(optimizer.param_groups[0].get("lr")),
        largest_lr=largest_rate(optimizer),
        why_unsupported=why_not_settled(task, params, optimizer, request.pattern, data.length),
        lr_drop_step=find_lr_drop(DryRun(task, Parameters(params), data.length)) if needs_lr_drop else None,
    )


def check_epochs_known(request: PreflightRequest, data: DataSetup) -> None:
    """Raise Incompatible if the pattern must know in advance when a ``PerEpoch`` scheduler steps, but cannot."""
    pattern = request.pattern
    is_unknown = data.length.epochs is None
    if is_unknown and pattern.resolver.needs_lr_drop:
        raise Incompatible(
            f"start=lr_drop cannot find the step of the drop, because {request.name}.schedule returns weft.PerEpoch "
            "and the length of an epoch is unknown. Set start to a number of steps."
        )
    if pattern.capabilities.workers_run_optimizer:
        return
    train = data.data.train
    is_stream = is_unknown or isinstance(train, IterableDataset)
    if is_stream or data.config.sampling is not None or any(map(has_set_epoch, parts_of(train, set()))):
        raise Incompatible(
            f"Pattern {pattern.name!r} does not support weft.PerEpoch with a stream, a train_sampler or set_epoch, "
            "because its servers do not see where such an epoch ends. Return a scheduler that counts updates, or use "
            "--pattern allreduce."
        )
