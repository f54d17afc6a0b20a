"""The assembly of the Facts from the findings of the other phases."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import torch
from msgspec.structs import replace

from weft.config import Config
from weft.engine.attributes.state_warnings import iterator_warning
from weft.engine.checks.host_loss import loss_rounding
from weft.engine.checks.trial_pass import passes_for, trial_pass
from weft.engine.facts import (
    BufferFact,
    DataFacts,
    Facts,
    Findings,
    ModelFacts,
    OptimizerFacts,
    ParamFact,
    StepProfile,
    TaskFacts,
)
from weft.engine.machines import Machines
from weft.engine.model.devices import DeviceChoice, fallback_warning
from weft.engine.model.experts import count_experts, find_experts
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.engine.optimizers.step_memory import step_temporaries
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.learning_rates import DryRun, RunLength, forecast_rates, lr_at
from weft.engine.preflight.optimizer import has_momentum, momentum_before
from weft.engine.preflight.phases.batch_division import DivisionFindings
from weft.engine.preflight.phases.setup import DataSetup, ModelSetup, OptimizerSetup, Setup, Workspace
from weft.engine.preflight.phases.training import TrainingFindings
from weft.engine.preflight.schedule_state import find_schedule_state
from weft.engine.preflight.tried_task import TriedTask
from weft.machine.linux import processor_name
from weft.task import Parameters
from weft.utils.dtype_names import dtype_name
from weft.utils.manual_pages import with_page


class Measurements(NamedTuple):
    """The facts that need further calls of the task."""

    momentum: tuple[float, bool] | str  # the result of ``momentum_before``
    loss_rounding: float


@passes_for("measurement")
def measure(trial: TriedTask, length: RunLength, measures_rounding: bool) -> Measurements:
    task = trial.task
    is_sparse = bool(trial.step.sparse)
    momentum = momentum_before(task, Parameters(trial.params), trial.pattern, trial.optimizer, length, is_sparse)
    batch = trial.first_batch
    Abridgement.of(trial.model).measure_time_ratio(lambda: trial_pass(task, trial.model, batch, undo=False))
    rounding = loss_rounding(task, trial.model, batch) if measures_rounding and not trial.is_private else 0.0
    return Measurements(momentum, rounding)


def assemble_facts(
    trial: TriedTask,
    workspace: Workspace,
    setup: Setup,
    training: TrainingFindings,
    division: DivisionFindings,
    measured: Measurements,
    carries_data: str,
) -> Facts:
    """Return the Facts that all patterns share, without timings. This runs no pass."""
    model = setup.model
    optimizer = setup.optimizer
    step = trial.step
    evaluation = trial.evaluation
    state_bytes = round(model.trainable_ratio * training.stepper.state_bytes)
    facts = Facts(
        model=model_facts(trial, model),
        machines=machine_facts(trial, workspace, setup.data),
        data=data_facts(trial, setup.data),
        task=TaskFacts(
            hooks=setup.data.hooks,
            initial_state=optimizer.initial_state,
            notes=trial.task.notes(),
            record=optimizer.record,
            sums=evaluation.shapes,
            metric_goals=evaluation.goals,
            evaluates_with_state=evaluation.has_state,
            evaluates_with_gradients=evaluation.with_gradients,
            config_changes=training.config_changes,
            compares_examples=trial.declares_comparison,
            declarations=trial.declarations,
        ),
        optimizer=optimizer_facts(trial, optimizer, state_bytes, measured.momentum, workspace.worker_device),
        profile=StepProfile(
            activation_bytes=step.activation_bytes * trial.local_batch // trial.microbatch,
            recomputed_bytes=training.recomputed_bytes * trial.local_batch // trial.microbatch,
            logits_bytes=step.logits_bytes * trial.local_batch // trial.first_examples,
            first_loss=0.0 if trial.is_private else step.loss,
            loss_examples=0 if trial.is_private else trial.first_examples,
            loss_rounding=measured.loss_rounding,
        ),
        findings=findings_of(trial, workspace, training, division),
        side_effects=replace(
            step.side_effects,
            writes_parameter=trial.parameter_write,
            moves_parameter=optimizer.moves_parameter,
            carries_data=carries_data,
        ),
        global_batch=trial.global_batch,
        loading=trial.loading,
    )
    return facts.with_family(*trial.batches.data.family, *workspace.builder.family_facts())


def model_facts(trial: TriedTask, setup: ModelSetup) -> ModelFacts:
    return ModelFacts(
        params=param_facts(setup, trial.step.sparse),
        buffers=buffer_facts(trial),
        casting=setup.casting,
        has_batch_norm=has_batch_norm(trial.model),
        has_plain_batch_norm=has_batch_norm(trial.model, counts_sync=False),
        experts=expert_counts(setup),
        initial_values=setup.initial_values,
        layers=setup.layers,
        build=setup.build,
    )


def machine_facts(trial: TriedTask, workspace: Workspace, setup: DataSetup) -> Machines:
    return Machines(
        device=workspace.worker_device.type,
        why_device=workspace.why_device,
        processor=torch.cuda.get_device_name() if workspace.device.type == "cuda" else processor_name(),
        gpus=torch.cuda.device_count() if workspace.worker_device.type == "cuda" else 0,
        cores=trial.threads.cores,
        memory_left=workspace.free_bytes,
        limits=setup.limits,
    )


def data_facts(trial: TriedTask, setup: DataSetup) -> DataFacts:
    data = trial.batches.data
    return DataFacts(
        train_examples=data.num_train,
        test_examples=data.num_test,
        indexes=data.indexes,
        samples=setup.samples,
        validation_sets=setup.validation_facts,
        sampling=trial.config.sampling,
        sampled=data.some_indices(trial.local_batch).tolist() if data.sampled else [],
        owned=data.owned,
    )


def findings_of(
    trial: TriedTask, workspace: Workspace, training: TrainingFindings, division: DivisionFindings
) -> Findings:
    probes = division.probes
    unsaved = [trial.step.unsaved, training.unsaved_by_hook, trial.loading.unsaved, iterator_warning(trial.task)]
    unsaved.append(training.restart.note)
    fallback = fallback_warning(trial.config, DeviceChoice(workspace.worker_device, workspace.why_device))
    return Findings(
        warnings=[*filter(None, [fallback]), *training.warnings, *division.warnings],
        about_data=[*trial.batches.data.notes, *probes.notes, *validation_notes(trial.config, division)],
        unsaved=" ".join(filter(None, dict.fromkeys(unsaved))),
        draws_unsaved=training.restart.draws_unsaved,
        has_stateful_loss=training.restart.has_stateful_loss,
        unchecked=dict(probes.unchecked or {}),
        is_divisible=probes.is_divisible,
        division=probes.division,
        weighting=probes.weighting,
        about_loss=probes.about_loss,
        warns_of_loss=probes.warns_of_loss,
        couples_examples=probes.couples_examples or (trial.global_batch.gathers and trial.num_local_batches == 1),
        needs_fixed_validation=division.needs_fixed_validation,
        least_examples=division.min_batch,
        probes=probes if probes.key else None,
    )


def validation_notes(config: Config, division: DivisionFindings) -> list[str]:
    if not division.needs_fixed_validation:
        return []
    return [
        f"Validation uses batches of {config.eval_batch or config.batch:,} consecutive examples for any number of "
        "workers, because the loss depends on which examples share a batch."
    ]


def param_facts(setup: ModelSetup, sparse: Collection[str]) -> list[ParamFact]:
    abridgement = Abridgement.of(setup.model)
    sparse = set(abridgement.extend(sparse))
    return [
        ParamFact(n, tuple(p.shape), dtype_name(p.dtype), p.nbytes, n in setup.params, n in sparse)
        for n, p in abridgement.full_size(setup.model.named_parameters()).items()
    ]


def expert_counts(setup: ModelSetup) -> dict[str, int]:
    abridgement = Abridgement.of(setup.model)
    found = find_experts(setup.model)
    return {name: count_experts(found[abridgement.source(name)]) for name in abridgement.extend(found)}


def buffer_facts(trial: TriedTask) -> list[BufferFact]:
    abridgement = Abridgement.of(trial.model)
    written = set(abridgement.extend(trial.written_buffers))
    return [
        BufferFact(n, dtype_name(b.dtype), b.nbytes, n in written)
        for n, b in abridgement.full_size(trial.model.named_buffers()).items()
    ]


def optimizer_facts(
    trial: TriedTask, setup: OptimizerSetup, state_bytes: int, momentum: tuple[float, bool] | str, device: torch.device
) -> OptimizerFacts:
    """Describe the optimizer after its first step."""
    optimizer = trial.optimizer
    return OptimizerFacts(
        name=type(optimizer).__name__,
        copied_model=setup.copied_model,
        state_bytes=state_bytes,
        temporaries=step_temporaries(optimizer, device),
        is_elementwise=type(optimizer) in ELEMENTWISE,
        has_momentum=has_momentum(optimizer),
        momentum=None if isinstance(momentum, str) else momentum,
        why_no_momentum=momentum if isinstance(momentum, str) else "",
        lr_drop_step=setup.lr_drop_step,
        has_all_params=sum(len(group["params"]) for group in optimizer.param_groups) == len(trial.params),
        is_random=trial.step.is_random,
    )


def final_length(trial: TriedTask, setup: Setup, facts: Facts) -> RunLength:
    """Return the run's length. The number of rounds may depend on the facts."""
    return setup.data.length._replace(steps=trial.pattern.workload.total_updates(facts, trial.config))


def add_learning_rate(trial: TriedTask, setup: Setup, facts: Facts) -> Facts:
    """Add the course of the learning rate. Call this last, because a custom scheduler may change the model."""
    length = final_length(trial, setup, facts)
    largest_lr = setup.optimizer.largest_lr
    state = find_schedule_state(trial.task, Parameters(trial.params), length, trial.schedule)
    text, warning = forecast_rates(trial.task, Parameters(trial.params), length, trial.schedule, largest_lr)
    if warning:
        facts = facts.with_warnings(with_page(warning, "recipes"))
    return facts.with_task(learning_rate=text, schedule_state=state)


def add_resumed_lr(trial: TriedTask, setup: Setup, facts: Facts, resume_step: int) -> Facts:
    """Add the learning rate that the task would have at the step from which the run resumes."""
    if not resume_step:
        return facts
    lr = setup.optimizer.lr
    if trial.schedule is not None:
        lr = lr_at(DryRun(trial.task, Parameters(trial.params), final_length(trial, setup, facts)), resume_step)
    return replace(facts, optimizer=replace(facts.optimizer, resumed_lr=lr))
