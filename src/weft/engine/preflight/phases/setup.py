"""The phases that build and validate the task's data, model and optimizer."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch.utils.data import IterableDataset

from weft.data.seeding import key_int
from weft.engine.facts import DatasetFact, GlobalBatchFacts, ShardingFacts
from weft.engine.feed.loading.epochs import has_set_epoch, parts_of
from weft.engine.feed.validation_sets import index_key
from weft.engine.inspection.fingerprints import initial_fingerprints, layers_digest
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.config_changes import ConfigChanges
from weft.engine.model.parameters import check_not_compiled
from weft.engine.model.task_device import assign_device
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import declared_schedule, scheduler_of
from weft.engine.optimizers.hyperparameters import record_hyperparameters
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.block_options import prepare_blocks
from weft.engine.preflight.data import load_data
from weft.engine.preflight.data_samples import samples_of
from weft.engine.preflight.learning_rates import DryRun, find_lr_drop, largest_rate
from weft.engine.preflight.mixed_precision import autocasting, check_master_weights
from weft.engine.preflight.model import make_model, trainable
from weft.engine.preflight.optimizer import (
    check_optimizer,
    check_schedule,
    find_copied_model,
    held_parameters,
)
from weft.engine.preflight.probes.added_parameters import why_not as why_not_settled
from weft.engine.preflight.probes.global_batch import plan_batch_norm
from weft.engine.preflight.probes.unused_methods import near_miss_warnings, unused_method_notes
from weft.engine.preflight.sampling import probe_sampler
from weft.engine.preflight.task_hooks import find_hooks, initial_state, settle_sampler
from weft.engine.preflight.trial_state import Trial
from weft.engine.preflight.trial_step import describe_moved_parameter
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.errors import Incompatible
from weft.machine.out_of_memory import begin_phase
from weft.machine.resource_limits import memory_limits
from weft.task import Parameters, PerEpoch
from weft.task_support.members import recording_sampler_calls, watching_after_update
from weft.task_support.progress import set_progress
from weft.utils.manual_pages import with_page
from weft.utils.run_record import RunRecord, plain_value
from weft.utils.status import report_status


class ModelSetup(NamedTuple):
    """The findings about the model before training."""

    configs: ConfigChanges
    initial_values: dict[str, str]
    layers: str
    global_batch: GlobalBatchFacts
    sharding: ShardingFacts
    trainable_ratio: float  # see ``Abridgement``
    warnings: list[str]


class OptimizerSetup(NamedTuple):
    """The findings about the optimizer and the scheduler before their first step."""

    earlier_attributes: dict[str, Any]  # of the task, from before it built them
    moves_parameter: str
    copied_model: str
    record: RunRecord
    initial_state: str
    lr: Any
    largest_lr: float | None
    why_unsupported: str  # an error message, over which the errors of the trial step and the pattern take precedence
    lr_drop_step: int | None


def prepare_data(trial: Trial) -> None:
    """Find the task's hooks, load its data, and determine the length of the run."""
    task = trial.task
    pattern = trial.pattern
    config = trial.config
    trial.stack.enter_context(watching_after_update(task, trial.hooks_called_by_task.add))
    assign_device(task, trial.device)
    set_progress(task, step=0, epoch=0)
    trial.hooks, trial.hook_warnings = find_hooks(task, pattern, config)
    trial.hook_warnings += near_miss_warnings(task)

    report_status("Loading the data")
    begin_phase("data")
    seed_everything(key_int(config.seed, "data"))
    is_spread = bool(config.hosts) or trial.request.per_host < config.workers
    with recording_sampler_calls(task) as sampled:
        data = load_data(task, pattern, config, trial.request.known_indexes, is_spread)
    trial.data = data
    data.notes.extend(unused_method_notes(task, pattern, has_validation=data.test is not None))
    trial.samples = [] if data.indexes else samples_of(data.train, data.first)  # shards are checked by their index
    trial.validation_facts = validation_facts(trial)

    trial.hook_warnings += settle_sampler(task, trial.hooks, sampled, data.train, config)
    # The sampler sees an estimate, because it determines the length of an epoch.
    estimate = pattern.workload.total_epochs(config.total_steps(data.num_train), data.num_train, config)
    set_progress(task, total_epochs=estimate)
    trial.config = probe_sampler(task, data, pattern, config, has_sampler="train_sampler" in trial.hooks)
    trial.total_steps = trial.config.total_steps(data.num_train)
    set_progress(task, total_steps=trial.total_updates, total_epochs=trial.length.epochs)
    trial.limits = memory_limits()


def validation_facts(trial: Trial) -> dict[str, DatasetFact]:
    """Describe the validation sets, which another machine or a restarted job may have to match."""
    if trial.is_private:
        return {}
    return {
        name: DatasetFact(len(dataset), [] if index_key(name) in trial.data.indexes else samples_of(dataset))
        for name, dataset in trial.data.validation_sets.items()
    }


def prepare_model(trial: Trial) -> ModelSetup:
    """Build the model, and set it up as a worker would."""
    task = trial.task
    report_status("Building the model")
    begin_phase("state")
    seed_everything(key_int(trial.config.seed, "init"))
    model, trial.casting, precision_warning = make_model(
        trial.builder, task, trial.data, trial.device, trial.pattern, trial.config, trial.request.saved_model
    )
    trial.model = model
    trial.abridgement = Abridgement.of(model)
    configs = ConfigChanges(model)
    initial_values = {} if trial.is_private else initial_fingerprints(model)

    global_batch, norm_warning = plan_batch_norm(task, model, trial.pattern, trial.config)
    convert_batch_norms(task, model, global_batch)
    trial.batch_norm = global_batch.batch_norm
    sharding = trial.builder.sharding_facts(task, model, trial.casting)
    apply_step_options(trial)
    trial.params = trainable(model, trial.name)
    check_master_weights(trial.name, trial.params, trial.pattern.step_options.autocast_dtype)
    return ModelSetup(
        configs=configs,
        initial_values=initial_values,
        layers=layers_digest(model),
        global_batch=global_batch,
        sharding=sharding,
        trainable_ratio=trial.abridgement.trainable_ratio,
        warnings=[with_page(precision_warning, "data"), norm_warning],
    )


def apply_step_options(trial: Trial) -> None:
    options = trial.pattern.step_options
    if options.block_options:
        check_not_compiled(trial.model, trial.name, in_place=True)
        prepare_blocks(trial.task, trial.model, options.block_options, trial.worker_device)
    if options.autocast_dtype:
        # A CPU that stands in for a GPU may be over ten times slower in bfloat16 than in float32.
        only_if_needed = trial.device != trial.worker_device
        trial.stack.enter_context(autocasting(trial.task, options.autocast_dtype, trial.device, only_if_needed))


def prepare_optimizer(trial: Trial) -> OptimizerSetup:
    """Build the optimizer and the scheduler, and find out what that does to the task and the model."""
    task = trial.task
    params = trial.params
    has_hook = "after_update" in trial.hooks
    pointers = {n: p.data_ptr() for n, p in params.items()}
    earlier_attributes = dict(vars(task))
    held = held_parameters(task, has_hook)

    trial.optimizer = build_optimizer(task, Parameters(params))
    moves_parameter = describe_moved_parameter(f"{trial.name}.optimizer", params, pointers)
    check_optimizer(trial.optimizer, params, trial.name)
    copied_model = find_copied_model(task, trial.model, held, has_hook)

    # A federated run may have more rounds than total_steps.
    schedule = declared_schedule(task, trial.optimizer, max(trial.total_steps, 100))
    check_schedule(schedule, trial.name)
    if isinstance(schedule, PerEpoch):
        check_epochs_known(trial)
    trial.schedule = scheduler_of(schedule)
    needs_lr_drop = trial.pattern.resolver.needs_lr_drop
    return OptimizerSetup(
        earlier_attributes=earlier_attributes,
        moves_parameter=moves_parameter,
        copied_model=copied_model,
        record=record_hyperparameters(trial.optimizer, schedule),
        initial_state=initial_state(task, trial.hooks),
        lr=plain_value(trial.optimizer.param_groups[0].get("lr")),
        largest_lr=largest_rate(trial.optimizer),
        why_unsupported=why_not_settled(task, params, trial.optimizer, trial.pattern, trial.length),
        lr_drop_step=find_lr_drop(DryRun(task, Parameters(params), trial.length)) if needs_lr_drop else None,
    )


def check_epochs_known(trial: Trial) -> None:
    """Raise Incompatible if the pattern must know in advance when a ``PerEpoch`` scheduler steps, but cannot."""
    pattern = trial.pattern
    is_unknown = trial.length.epochs is None
    if is_unknown and pattern.resolver.needs_lr_drop:
        raise Incompatible(
            f"start=lr_drop cannot find the step of the drop, because {trial.name}.schedule returns weft.PerEpoch and "
            "the length of an epoch is unknown. Set start to a number of steps."
        )
    if pattern.capabilities.workers_run_optimizer:
        return
    train = trial.data.train
    is_stream = is_unknown or isinstance(train, IterableDataset)
    if is_stream or trial.config.sampling is not None or any(map(has_set_epoch, parts_of(train, set()))):
        raise Incompatible(
            f"Pattern {pattern.name!r} does not support weft.PerEpoch with a stream, a train_sampler or set_epoch, "
            "because its servers do not see where such an epoch ends. Return a scheduler that counts updates, or use "
            "--pattern allreduce."
        )
