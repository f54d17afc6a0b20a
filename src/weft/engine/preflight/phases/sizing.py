"""Measures the memory that a task needs, on a few examples. It replaces the other phases after they have not fit."""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.facts import DataFacts, Facts, GlobalBatchFacts, ModelFacts, OptimizerFacts, StepProfile
from weft.engine.machines import Machines
from weft.engine.model.activation_memory import SavedBytes
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.optimizers.optimizer_state import state_bytes
from weft.engine.optimizers.step_memory import step_temporaries
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.phases.assembly import param_facts
from weft.engine.preflight.phases.setup import Setup, Workspace, prepare_data, prepare_model, prepare_optimizer
from weft.engine.preflight.phases.training import plan_batches
from weft.engine.preflight.probes.global_batch import GatherCalls
from weft.engine.preflight.request import PreflightRequest
from weft.engine.step.global_batch.gather import gathering
from weft.machine.out_of_memory import is_out_of_memory
from weft.task import Task

SIZES = (1, 2, 4, 8)  # of the measured batches
SAFE_SHARE = 0.2  # of the host's free memory. The kernel might kill the process for twice as many activations.


def measure_sizes(request: PreflightRequest, workspace: Workspace) -> Facts:
    """Return the facts that a memory plan needs. What cannot be measured counts as 0 bytes."""
    data = prepare_data(request, workspace)
    request = dataclasses.replace(request, config=data.config)
    model = prepare_model(request, workspace, data.data)
    optimizer = prepare_optimizer(request, data, model)
    plan = plan_batches(request, workspace, Setup(data, model, optimizer))

    gathered = GatherCalls()
    saved: dict[int, int] = {}
    logits_bytes = 0  # per example
    for size in SIZES[1:] if has_batch_norm(model.model) else SIZES:
        try:
            with gathering(gathered):
                counted = count_activations(request.task, model.model, plan.batches.of_size(size))
        except Exception as error:
            if is_out_of_memory(error):
                break
            continue  # the task need not accept this size
        saved[size] = counted.total
        logits_bytes = counted.logits // size
        if 2 * size >= plan.microbatch or saved[size] > SAFE_SHARE * workspace.free_bytes:
            break

    params = param_facts(model, sparse=())
    state_bytes = state_ratio(model.model, optimizer.optimizer) * sum(p.nbytes for p in params if p.trainable)
    temporaries = step_temporaries(optimizer.optimizer, workspace.worker_device)
    examples = plan.batches.data
    facts = Facts(
        model=ModelFacts(params=params, has_batch_norm=has_batch_norm(model.model)),
        machines=Machines(
            device=workspace.worker_device.type,
            gpus=request.per_host,
            memory_left=workspace.free_bytes,
            limits=data.limits,
        ),
        data=DataFacts(
            train_examples=examples.num_train, test_examples=examples.num_test, sampling=request.config.sampling
        ),
        optimizer=OptimizerFacts(state_bytes=round(state_bytes), temporaries=temporaries),
        profile=StepProfile(
            activation_bytes=round(bytes_per_example(saved) * request.local_batch),
            logits_bytes=logits_bytes * request.local_batch,
        ),
        global_batch=GlobalBatchFacts(gathers=bool(gathered), batch_norm=model.global_batch.batch_norm),
        grouping=plan.grouping.grouping,
    )
    return facts.with_family(*examples.family)


def count_activations(task: Task, model: nn.Module, batch: Any) -> SavedBytes:
    model.zero_grad()
    with Abridgement.of(model).saved_bytes() as saved:
        loss = trial_pass(task, model, batch, undo=False)
    if loss.requires_grad:
        loss.backward()
    return saved


def state_ratio(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
    """Return the optimizer's state per byte of parameters. It steps only the smallest matrix, for lack of room."""
    model.zero_grad()
    params = (p for group in optimizer.param_groups for p in group["params"] if p.numel())
    smallest = min(params, key=lambda p: (p.dim() < 2, p.nbytes))
    with suppress(Exception):  # it may need sparse gradients
        smallest.grad = torch.zeros_like(smallest)
        optimizer.step()
    state = optimizer.state.get(smallest, {}).values()
    without_scalars = [each for each in state if not torch.is_tensor(each) or each.dim()]
    return float(state_bytes(without_scalars) / smallest.nbytes)


def bytes_per_example(saved: dict[int, int]) -> float:
    """Return what one more example adds to the ``saved`` bytes, which may include copies of the weights."""
    if not saved:
        return 0.0
    size = max(saved)
    added = saved[size] - saved.get(size // 2, 0)
    return max(0, min(saved[size], 2 * added)) / size
