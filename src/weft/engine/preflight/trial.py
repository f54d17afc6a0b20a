"""The preflight's entry point, which runs one step of a task and collects the Facts.

``learn_facts`` in runtime/main.py runs it in a temporary process.
"""

from __future__ import annotations

import dataclasses
import importlib
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import cast

from weft.config import Config
from weft.engine.checks.trial_pass import recording_passes
from weft.engine.facts import Facts
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.model.task_device import explaining_device_errors
from weft.engine.pattern import Pattern
from weft.engine.preflight.flops import add_flops
from weft.engine.preflight.mixed_precision import uncast_products_warning
from weft.engine.preflight.model import ModelBuilder, restored_on_error
from weft.engine.preflight.phases.assembly import add_learning_rate, add_resumed_lr, assemble_facts, measure
from weft.engine.preflight.phases.batch_division import NOT_PROBED, check_batch_division
from weft.engine.preflight.phases.checks import DESTRUCTIVE_CHECKS, CheckRunner
from weft.engine.preflight.phases.pattern_checks import check_pattern, check_schedule_metric, for_measurements
from weft.engine.preflight.phases.privacy import find_carried_data
from weft.engine.preflight.phases.remedies import check_remedies
from weft.engine.preflight.phases.setup import (
    Setup,
    Workspace,
    open_workspace,
    prepare_data,
    prepare_model,
    prepare_optimizer,
)
from weft.engine.preflight.phases.timing import add_first_pass, add_timings
from weft.engine.preflight.phases.training import plan_batches, try_training
from weft.engine.preflight.probes.local_updates import check_local_updates
from weft.engine.preflight.probes.own_collectives import recording_group_queries
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.sampling import check_sampler_allowed
from weft.engine.preflight.task_hooks import find_hooks
from weft.errors import Incompatible
from weft.machine.out_of_memory import is_out_of_memory
from weft.task_support.progress import read_fields
from weft.utils.start_timeline import mark_start


def preflight(request: PreflightRequest) -> Facts:
    """Run one trial step and one evaluation of the task, validate both, and return the findings."""
    task = request.task
    pattern = request.pattern
    config = request.config
    check_sampler_allowed(task, pattern)
    if pattern.workload.has_remote_data:
        find_hooks(task, pattern, config)  # rejects those that sites cannot call
        return cast(Facts, importlib.import_module(pattern.preflight).facts_without_data(task, pattern, config))
    with recording_passes() as durations:
        facts = run_phases(collect_facts, request, builder_for(pattern, config))
    return facts.with_profile(pass_seconds=dict(durations))


def run_phases(
    phases: Callable[[PreflightRequest, Workspace], Facts], request: PreflightRequest, builder: ModelBuilder
) -> Facts:
    """Call ``phases`` with a new workspace, and again after each error that has a fallback.

    The fallbacks of ``builder`` come first. The last one computes grouped matrix products without autocast.
    """
    task = request.task
    casts_products = request.pattern.step_options.uses_autocast
    warnings: list[str] = []
    while True:
        try:
            with (
                autocasting_grouped_products(casts_products) as has_cast,
                restored_on_error(task),
                explaining_device_errors(),
                ExitStack() as stack,
            ):
                facts = phases(request, open_workspace(request, builder, stack))
            return facts.with_warnings(*warnings).with_model(casts_grouped_products=casts_products)
        except Exception as error:
            if not builder.fall_back(error):
                if not has_cast.is_set() or isinstance(error, Incompatible) or is_out_of_memory(error):
                    raise
                casts_products = False
                warnings.append(uncast_products_warning(request.name, error, request.is_private))
        builder.clean_up()
        read_fields(task).clear()


def collect_facts(request: PreflightRequest, workspace: Workspace) -> Facts:
    """Run the phases of the preflight on local data."""
    # Set up the task.
    data = prepare_data(request, workspace)
    request = dataclasses.replace(request, config=data.config)
    carries_data = find_carried_data(request, workspace, data)
    model = prepare_model(request, workspace, data.data)
    optimizer = prepare_optimizer(request, data, model)
    setup = Setup(data, model, optimizer)
    if not data.data.indexes:
        request.on_built(data.cost)

    # Try each part of training once.
    group_queries = set[str]()
    with recording_group_queries(group_queries):
        plan = plan_batches(request, workspace, setup)
        trial, training = try_training(request, workspace, setup, plan)

    # Run the checks that all patterns share.
    new_model = partial(workspace.builder.rebuild, request.task, workspace.device, model.casting)
    checks = CheckRunner(trial, request.is_checked, new_model, model.group_queries, group_queries)
    # The pattern may correct the facts of a partial model, or fall back to the full one.
    is_partial = bool(model.build.skipped_blocks or model.build.sliced_tables)
    is_only_compared = not (request.is_timed or request.is_private or is_partial)
    division = NOT_PROBED
    if not is_only_compared:
        division = check_batch_division(trial, checks, request.recorded, data.samples, plan.min_batch)
    mark_start("measuring the task")
    measured = measure(trial, data.length, request.measures_rounding)
    facts = assemble_facts(trial, workspace, setup, training, division, measured, carries_data)
    if request.measures_speed:
        facts = add_first_pass(trial, facts)
    if is_only_compared:
        return facts
    facts = plan.grouping.complete(facts)

    # Let the pattern accept or reject the task.
    mark_start(f"checking the task for {request.pattern.name}")
    trial = for_measurements(trial, facts)
    facts = check_pattern(trial, checks, facts)
    facts = check_schedule_metric(trial, facts)
    facts = check_remedies(trial, facts)
    if optimizer.why_unsupported:
        raise Incompatible(optimizer.why_unsupported)

    # End with what may change the model.
    if request.is_timed:
        mark_start("counting FLOPs")
        facts = add_flops(trial, facts)
        mark_start("timing a step")
        facts = add_timings(trial, training.stepper, facts)
    facts = add_resumed_lr(trial, setup, facts, request.resume_step)
    facts = check_local_updates(trial, facts, data.length.steps)
    facts = facts.with_warnings(*checks.run(trial, DESTRUCTIVE_CHECKS))
    facts = facts.with_unchecked(checks.unchecked())
    return add_learning_rate(trial, setup, facts)


def builder_for(pattern: Pattern, config: Config) -> ModelBuilder:
    module = importlib.import_module(pattern.preflight) if pattern.preflight else None
    make_builder = getattr(module, "model_builder", None)
    return make_builder(pattern, config) if make_builder else ModelBuilder()
