"""The preflight's entry point, which runs one step of a task in a temporary process and collects the Facts."""

from __future__ import annotations

import importlib
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, NamedTuple, cast

import msgspec
import numpy as np
import torch
from torch import nn

from weft.codecs.spec import AUTO
from weft.config import Config
from weft.data.seeding import key_int
from weft.data.shards import Index
from weft.engine.attributes.state_warnings import iterator_warning
from weft.engine.facts import BufferFact, Facts, FederatedFacts, OptimizerFacts, ParamFact, SavedModel
from weft.engine.feed.batches import BatchLoader, count_examples
from weft.engine.inspection.fingerprints import initial_fingerprints
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.config_changes import ConfigChanges
from weft.engine.model.devices import choose_device
from weft.engine.model.parameters import (
    check_not_compiled,
    gradient_hook_warning,
    max_norm_warning,
)
from weft.engine.model.running_buffers import BufferWriteDetector
from weft.engine.model.task_device import assign_device, explaining_device_errors
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE
from weft.engine.optimizers.hyperparameters import record_hyperparameters
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.batch_division import DivisionProbes
from weft.engine.preflight.block_options import prepare_blocks, recomputed_bytes
from weft.engine.preflight.data import Data, describe_stream, drop_small_clients, load_data, probe_source
from weft.engine.preflight.data_samples import samples_of
from weft.engine.preflight.loading import probe_loading
from weft.engine.preflight.mixed_precision import autocasting, check_master_weights, half_precision_warnings
from weft.engine.preflight.model import (
    ModelBuilder,
    eval_mode_warning,
    loading_warnings,
    make_model,
    microbatch_size,
    restored_on_error,
    trainable,
)
from weft.engine.preflight.optimizer import (
    check_optimizer,
    check_schedule,
    check_without_optimizer,
    find_copied_model,
    find_lr_drop,
    has_momentum,
    held_parameters,
    lr_at,
    momentum_before,
    monitored_metric,
)
from weft.engine.preflight.probes.added_parameters import why_not as why_not_settled
from weft.engine.preflight.probes.buffer_averaging import microbatch_buffer_warning
from weft.engine.preflight.probes.coupling import coupling_warning
from weft.engine.preflight.probes.global_batch import GatherCalls, check_gather, plan_batch_norm
from weft.engine.preflight.probes.grouping import GroupingProbe
from weft.engine.preflight.probes.loss import COUPLED, MAX_PROBE, SINGLE_EXAMPLE_ERROR, min_batch_size
from weft.engine.preflight.probes.metrics import check_picture, trial_evaluation
from weft.engine.preflight.probes.private_data import ProbeLoader, carried_data
from weft.engine.preflight.probes.written_parameters import parameter_write_warning
from weft.engine.preflight.sampling import check_sampler_allowed, probe_sampler
from weft.engine.preflight.step_cost import LIGHT_BYTES, is_light, measure_step_cost
from weft.engine.preflight.task_hooks import (
    drop_hook,
    find_hooks,
    initial_state,
    settle_sampler,
    tested_name_warnings,
    try_after_update,
)
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.preflight.trial_step import describe_moved_parameter, repeated_writes, trial_step
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.step.global_batch.batch_norm import convert_batch_norms
from weft.engine.step.global_batch.gather import gathering
from weft.engine.step.step_timer import synchronized_time
from weft.errors import Incompatible
from weft.machine.allocator import reuse_memory_between_steps
from weft.machine.linux import processor_name
from weft.machine.resource_limits import memory_left, memory_limits, usable_cores
from weft.task import Parameters, Task
from weft.task_support.members import recording_sampler_calls, watching_after_update
from weft.task_support.progress import read_fields, set_progress
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_origin import ProbeResults
from weft.utils.run_record import plain_value
from weft.utils.status import report_status


def preflight(
    task: Task,
    pattern: Pattern,
    config: Config,
    known: Mapping[str, Index] | None = None,
    per_host: int = 1,
    saved_model: SavedModel | None = None,
    shares_gpus: bool = True,
    is_checked: bool = False,
    resume_step: int = 0,
    recorded: ProbeResults | None = None,
) -> Facts:
    """Run one trial step and one evaluation of ``task``, validate both, and return the findings.

    Args:
        known: The shard indexes of a resumed run. The shards must still match them.
        per_host: The number of workers that will share this host.
        saved_model: The tensor shapes in the checkpoint to start from.
        shares_gpus: Whether all workers on this host see the same GPUs.
        is_checked: Whether to skip the slow checks that only lead to warnings, because an earlier run has made them.
        resume_step: The step of the checkpoint to resume from.
        recorded: The results of an earlier preflight of the same code.
    """
    check_sampler_allowed(task, pattern, config)
    if pattern.workload.has_remote_data:
        find_hooks(task, pattern, config)  # rejects those that sites cannot call
        return cast(Facts, importlib.import_module(pattern.preflight).facts_without_data(task, pattern, config))
    make_builder = pattern_hook(pattern, "model_builder")
    builder = make_builder(pattern, config) if make_builder else ModelBuilder()
    while True:
        try:
            with restored_on_error(task), explaining_device_errors(), ExitStack() as stack:
                return collect_facts(
                    builder,
                    task,
                    pattern,
                    config,
                    known or {},
                    per_host,
                    saved_model,
                    shares_gpus,
                    is_checked,
                    resume_step,
                    recorded,
                    stack,
                )
        except Exception as error:
            if not builder.fall_back(error):
                raise
        builder.clean_up()
        read_fields(task).clear()


def collect_facts(
    builder: ModelBuilder,
    task: Task,
    pattern: Pattern,
    config: Config,
    known: Mapping[str, Index],
    per_host: int,
    saved_model: SavedModel | None,
    shares_gpus: bool,
    is_checked: bool,
    resume_step: int,
    recorded: ProbeResults | None,
    stack: ExitStack,
) -> Facts:
    """Run the preflight on local data. Closing ``stack`` restores the task's methods."""
    name = type(task).__name__
    free_bytes = memory_left()
    workers = pattern.workload.num_local_batches(config.workers)
    target, why_device = choose_device(config, pattern, per_host, shares_gpus)
    device = torch.device("cpu") if builder.uses_cpu else target
    own_calls = set[str]()
    stack.enter_context(watching_after_update(task, own_calls.add))
    assign_device(task, device)
    set_progress(task, step=0, epoch=0)
    hooks, about_hooks = find_hooks(task, pattern, config)
    report_status("Loading the data")
    seed_everything(key_int(config.seed, "data"))
    with recording_sampler_calls(task) as sampled:
        data = load_data(task, pattern, config, known, is_spread=bool(config.hosts) or per_host < config.workers)
    samples = [] if data.indexes else samples_of(data.train, data.first)  # shards are checked by their index instead
    about_hooks += settle_sampler(task, hooks, sampled, data.train, config)
    config = probe_sampler(task, data, pattern, config, has_sampler="train_sampler" in hooks)
    total_steps = config.total_steps(data.num_train)
    set_progress(task, total_steps=pattern.workload.fixed_updates or total_steps)
    report_status("Building the model")
    seed_everything(key_int(config.seed, "init"))
    model, casting, precision_warning = make_model(builder, task, data, device, pattern, config, saved_model)
    abridgement = Abridgement.of(model)
    configs = ConfigChanges(model)
    initial_values = {} if pattern.workload.has_private_data else initial_fingerprints(model)
    global_batch, about_norm = plan_batch_norm(task, model, pattern, config)
    convert_batch_norms(task, model, global_batch)
    sharding = builder.sharding_facts(task, model, casting)
    block_options = pattern.step_options.block_options
    if block_options:
        check_not_compiled(model, name, in_place=True)
        prepare_blocks(task, model, block_options, target)
    autocast = pattern.step_options.autocast_dtype
    if autocast:
        # A CPU that stands in for a GPU may be over ten times slower in bfloat16 than in float32.
        stack.enter_context(autocasting(task, autocast, device, only_if_needed=device != target))
    params = trainable(model, name)
    check_master_weights(name, params, autocast)
    trainable_ratio = abridgement.trainable_ratio
    pointers = {n: p.data_ptr() for n, p in params.items()}
    before_optimizer = dict(vars(task))
    held = held_parameters(task, "after_update" in hooks)
    optimizer = build_optimizer(task, Parameters(params))
    moves = describe_moved_parameter(f"{name}.optimizer", params, pointers)
    check_optimizer(optimizer, params, name)
    copied_model = find_copied_model(task, model, held, "after_update" in hooks)
    schedule = task.schedule(optimizer, max(total_steps, 100))  # a federated run may have more rounds than that total
    check_schedule(schedule, name)
    record = record_hyperparameters(optimizer, schedule)
    state_digest = initial_state(task, hooks)
    lr = plain_value(optimizer.param_groups[0].get("lr"))
    unsettled = why_not_settled(task, params, optimizer, pattern, total_steps)
    rate_drops_at = find_lr_drop(task, Parameters(params), total_steps) if pattern.resolver.needs_lr_drop else None

    report_status("Checking the task with a trial step")
    batches = BatchLoader(data.train, task, device, casting)
    if min_batch := min_batch_size(task, model, batches) if 1 in data.clients else 0:
        data = drop_small_clients(data, task, config, pattern, min_batch)
    batch_of = partial(representative_batch, task, data, batches, pattern)
    local_batch = -(-config.batch // workers)
    grouping = GroupingProbe(task, model, data, batches, pattern, config)
    microbatch = grouping.trial_size(microbatch_size(model, pattern, config), hooks, target.type)
    carries = ""
    if pattern.workload.has_private_data:
        carries = carried_data(
            task, partial(builder.rebuild, device=device, casting=casting), *probe_source(data, batches)
        )
    buffers = BufferWriteDetector(model, name)
    # With a single local batch, the optimizer may read whatever the loss has stored.
    is_single = workers == 1 and bool(pattern.capabilities.step_may_read)
    stepper = TrialOptimizer(optimizer, pattern.capabilities.splits_model)
    gathered = GatherCalls()

    # Untimed passes may use the other workers' cores.
    cores = max(1.0, usable_cores() / config.threads)
    beside = min(per_host, int(cores)) - 1 if target.type == "cpu" else 0
    is_slow = device.type == "cpu" and abridgement.param_bytes > LIGHT_BYTES
    threads = torch.get_num_threads()
    idle_threads = threads * (1 + beside) if is_slow else threads
    stack.callback(torch.set_num_threads, threads)
    if is_slow and not pattern.capabilities.splits_model:
        reuse_memory_between_steps(device.type, pattern.name)
    if not stepper.in_parts and per_host == config.workers:  # hosts compare their first losses
        torch.set_num_threads(idle_threads)
    while True:
        batch = batch_of(microbatch)
        other = None if is_single else partial(batch_of, microbatch, from_end=True)
        try:
            with gathering(gathered):
                step = trial_step(
                    task, pattern, model, params, stepper, buffers, batch, batches.missing, other, "state_dict" in hooks
                )
            break
        except ValueError as error:
            if not (microbatch == 1 < local_batch and SINGLE_EXAMPLE_ERROR in str(error)):
                raise
            microbatch = 2  # workers enlarge their micro-batches for BatchNorm too
    config_changes = {} if pattern.workload.has_private_data else configs.changes()
    recomputed = recomputed_bytes(task, model, batch) if "recompute" in block_options else 0
    test_batches = {key: BatchLoader(each, task, device, casting) for key, each in data.validation_sets.items()}
    has_global_loss = bool(gathered)
    if "after_update" in own_calls:
        about_hooks += drop_hook(task, hooks, "after_update")
    unsaved_by_hook = try_after_update(task, model, pattern, hooks)
    with gathering(gathered):
        evaluation = trial_evaluation(task, pattern, model, params, test_batches)
    if gathered:
        check_gather(task, pattern, config)
        global_batch = msgspec.structs.replace(global_batch, gathers=True)
    if not (pattern.capabilities.splits_model or task.private_data):  # such runs render no pictures
        check_picture(task, model)
    if not pattern.capabilities.workers_run_optimizer:
        check_without_optimizer(task, model, batch, before_optimizer)
    running = buffers.written()  # includes buffers that the evaluation wrote, since such writes are discarded

    torch.set_num_threads(threads)
    loading = probe_loading(task, data, pattern, config)
    if data.first is not None:
        data.notes.append(describe_stream(data.train, config, loading))
    if config.loaders and loading.why_in_worker:
        data.warnings.append(f"--loaders {config.loaders} starts no processes, because {loading.why_in_worker}.")

    messages = [
        precision_warning,
        about_norm,
        *about_hooks,
        *tested_name_warnings(task),
        eval_mode_warning(model, name),
        gradient_hook_warning(model, name, workers),
        max_norm_warning(model, name, workers),
        *dict.fromkeys(data.warnings),
        *half_precision_warnings(name, params, step.backward_dtypes, autocast, target),
    ]
    is_grouped = grouping.grouping is not None
    is_private = pattern.workload.has_private_data
    repeatable = cache(partial(ProbeLoader, data.train, task, device, casting))
    source = probe_source(data, repeatable() if is_private else batches)
    # The privacy guarantee relies on these checks, so a small batch or a slow model does not weaken them.
    checks = not is_checked or is_private
    limit = MAX_PROBE if is_private else microbatch
    torch.set_num_threads(idle_threads)
    probes = DivisionProbes(
        task=task,
        model=model,
        pattern=pattern,
        config=config,
        data=data,
        samples=samples,
        source=source,
        repeatable=repeatable,
        validation=test_batches,
        step=step,
        evaluation=evaluation,
        loading=loading,
        running=running,
        limit=limit,
        is_slow=is_slow and not is_private,
        is_random=repeatable().is_random() if is_private else is_grouped and loading.is_batch_random,
        is_grouped=is_grouped,
        has_global_loss=has_global_loss,
        checks=checks,
        checks_metrics=not is_single and not gathered,
    ).run(recorded)
    about_loss = probes.about_loss
    couples_examples = COUPLED in about_loss
    if couples_examples:
        about_loss = coupling_warning(about_loss, name, pattern.workload, config)
    if checks:
        messages.append(about_loss)
    messages += probes.warnings
    min_batch = min_batch or probes.least_examples
    if has_global_loss and workers > 1 and min_batch > 1:
        messages.append(
            f"{name} uses weft.gather with BatchNorm, which normalizes each local batch separately. A worker with one "
            "example adds a second, which is gathered too. Use nn.SyncBatchNorm.convert_sync_batchnorm(model)."
        )
    torch.set_num_threads(threads)
    may_join = config.max_workers if pattern.capabilities.is_elastic else 0  # a resize has its own preflight
    max_workers = pattern.workload.num_local_batches(max(config.workers, may_join))
    if not pattern.workload.is_federated and config.batch < min_batch * max_workers and min_batch > 1:
        messages.append(
            f"batch={config.batch} leaves some of {max_workers} workers a single example, which BatchNorm cannot "
            f"normalize. They compute it together with a second example. Use --batch {min_batch * max_workers} or more "
            "to avoid that."
        )
    momentum = momentum_before(task, Parameters(params), pattern, optimizer, total_steps, bool(step.sparse))
    writes = step.side_effects.writes_parameter or evaluation.writes
    abridgement.measure_time_ratio(lambda: task.loss(model, batch))
    all_sparse = set(abridgement.extend(step.sparse))
    all_running = set(abridgement.extend(running))
    facts = Facts(
        params=[
            ParamFact(n, tuple(p.shape), str(p.dtype).removeprefix("torch."), p.nbytes, n in params, n in all_sparse)
            for n, p in abridgement.full_size(model.named_parameters()).items()
        ],
        buffers=[
            BufferFact(n, str(b.dtype).removeprefix("torch."), b.nbytes, n in all_running)
            for n, b in abridgement.full_size(model.named_buffers()).items()
        ],
        train_examples=data.num_train,
        test_examples=data.num_test,
        indexes=data.indexes,
        about_data=data.notes,
        hooks=hooks,
        initial_state=state_digest,
        global_batch=global_batch,
        owned=data.owned,
        sampling=config.sampling,
        least_examples=min_batch,
        probes=probes if probes.key else None,
        samples=samples,
        initial_values=initial_values,
        activation_bytes=step.activation_bytes * local_batch // microbatch,
        recomputed_bytes=recomputed * local_batch // microbatch,
        unsaved=" ".join(filter(None, [step.unsaved, unsaved_by_hook, loading.unsaved, iterator_warning(task)])),
        loading=loading,
        sums=evaluation.shapes,
        metric_goals=evaluation.goals,
        evaluates_with_state=evaluation.has_state,
        evaluates_with_gradients=evaluation.with_gradients,
        notes=task.notes(),
        warnings=[text for text in messages if text],
        about_loss=about_loss,
        couples_examples=couples_examples or (global_batch.gathers and workers == 1),
        config_changes=config_changes,
        casting=casting,
        record=record,
        device=target.type,
        why_device=why_device,
        gpus=torch.cuda.device_count() if target.type == "cuda" else 0,
        first_loss=0.0 if pattern.workload.has_private_data else step.loss,
        processor=torch.cuda.get_device_name() if device.type == "cuda" else processor_name(),
        cores=cores,
        memory_left=free_bytes,
        limits=memory_limits(),
        federated=FederatedFacts(
            client_examples=data.clients,
            evaluated_clients=data.evaluated_clients,
            is_tensor_dataset=batches.tensors is not None,
        ),
        optimizer=OptimizerFacts(
            name=type(optimizer).__name__,
            copied_model=copied_model,
            state_bytes=round(trainable_ratio * stepper.state_bytes),
            is_elementwise=type(optimizer) in ELEMENTWISE,
            has_momentum=has_momentum(optimizer),
            momentum=None if isinstance(momentum, str) else momentum,
            why_no_momentum=momentum if isinstance(momentum, str) else "",
            lr_drop_step=rate_drops_at,
            has_all_params=sum(len(group["params"]) for group in optimizer.param_groups) == len(params),
            is_random=step.is_random,
        ),
        side_effects=msgspec.structs.replace(
            step.side_effects, writes_parameter=writes, moves_parameter=moves, carries_data=carries
        ),
        sharding=sharding,
    )
    facts = grouping.complete(facts)
    if microbatch < local_batch and is_light(facts, workers) and not pattern.workload.has_microbatches(facts):
        # A pipeline is compared with unsplit batches, and a small model's time does not scale with its examples.
        microbatch = local_batch
        batch = batch_of(local_batch)
    if pattern.preflight:
        tried = TriedTask(
            task=task,
            config=config,
            model=model,
            optimizer=optimizer,
            schedule=schedule,
            batch=batch_of,
            load=source[0],
            held_out=evaluation.batches,
            beside=beside,
            has_sparse_gradients=bool(step.sparse),
            writes=writes,
            microbatch=microbatch,
        )
        facts = importlib.import_module(pattern.preflight).learn(pattern, tried, facts)
    if pattern.workload.has_microbatches(facts):
        if text := microbatch_buffer_warning(task, model, *source, running, limit):
            facts.warnings.append(text)
        if repeated := repeated_writes(task, model, step.loss_writes, partial(batch_of, microbatch, from_end=True)):
            facts.warnings.append(
                f"{name}.loss changes {abbreviate_names(repeated)} on every call, which here means once "
                "per micro-batch and several times per step."
            )
    pattern.check(facts, config)
    mode = schedule.mode if isinstance(schedule, torch.optim.lr_scheduler.ReduceLROnPlateau) else ""
    facts = msgspec.structs.replace(facts, schedule_metric=monitored_metric(task, mode, pattern.metric_goals(facts)))
    if task.schedule_metric and not mode:
        facts.warnings.append(
            f"schedule_metric={task.schedule_metric!r} has no effect, because the task's schedule() does not return a "
            "ReduceLROnPlateau."
        )
    if unsettled:
        raise Incompatible(unsettled)
    if pattern.capabilities.splits_model or pattern.resolver.needs_speed or getattr(pattern, "compress", None) == AUTO:
        seconds = step_seconds(task, model, batch, stepper, local_batch / microbatch)
        facts = msgspec.structs.replace(facts, step_s=seconds.step_s, optimizer_s=seconds.optimizer_s)
    if data.first is None:  # the time to read a stream cannot be measured here
        step_cost = measure_step_cost(task, model, stepper, batch_of, facts, config, workers, microbatch)
        facts = msgspec.structs.replace(facts, step_cost=step_cost)
    if resume_step:
        if schedule is not None:
            lr = lr_at(task, Parameters(params), pattern.workload.total_updates(facts, config), resume_step)
        facts = msgspec.structs.replace(facts, optimizer=msgspec.structs.replace(facts.optimizer, resumed_lr=lr))
    if (
        step.side_effects.changes_parameter
        and workers > 1
        and other is not None
        and not max_norm_warning(model, name, workers)
    ):
        # This check comes last, because it creates new models and the task may store them.
        if text := parameter_write_warning(task, lambda: builder.rebuild(task, device, casting), batch, other()):
            facts.warnings.append(text)
    facts.warnings.extend(loading_warnings(model, name, device))
    return facts


def pattern_hook(pattern: Pattern, name: str) -> Any:
    """Return an optional function of the pattern's preflight module, or None."""
    return getattr(importlib.import_module(pattern.preflight), name, None) if pattern.preflight else None


MAX_BATCHES = 100  # local batches


def representative_batch(
    task: Task, data: Data, batches: BatchLoader, pattern: Pattern, examples: int, from_end: bool = False
) -> Any:
    """Return a batch of up to ``examples`` training examples, taken from the end of the dataset if ``from_end`` is set.

    Batches for which ``Task.num_examples`` returns 0 are skipped if possible, because their loss may be NaN.
    """
    available = (data.num_train or examples) if data.first is None else len(data.first)
    num = min(available, examples)
    stride = available // num if pattern.workload.is_federated else 1  # for clients, sample across the dataset
    starts = range(0, available - (num - 1) * stride, num)
    for start in (starts[::-1] if from_end else starts)[: MAX_BATCHES * pattern.step_options.accumulate]:
        indices = start + np.arange(num) * stride
        batch = batches(indices) if data.first is None else batches.of([data.first[k] for k in indices])
        if count_examples(task, batch):
            break
    return batch


class Seconds(NamedTuple):
    step_s: float
    optimizer_s: float  # the optimizer's part of step_s


MAX_REPEATS = 3
REPEAT_S = 1.0


def step_seconds(task: Task, model: nn.Module, batch: Any, stepper: TrialOptimizer, microbatches: float) -> Seconds:
    """Time a few training steps and return the timings of the fastest. A warm-up step must have run already.

    ``batch`` is computed once per step, and its time is counted ``microbatches`` times.
    """
    abridgement = Abridgement.of(model)
    found: list[Seconds] = []
    begin = time.perf_counter()
    while len(found) < MAX_REPEATS and time.perf_counter() - begin < REPEAT_S:
        model.zero_grad()
        marks = [time.perf_counter()]
        for work in (task.loss(model, batch).backward, stepper.step_again):
            work()
            marks.append(synchronized_time())
        gradient_s = abridgement.time_ratio * microbatches * (marks[1] - marks[0])
        optimizer_s = abridgement.trainable_ratio * (marks[2] - marks[1] + stepper.parts_s)
        found.append(Seconds(gradient_s + optimizer_s, optimizer_s))
    return min(found)
