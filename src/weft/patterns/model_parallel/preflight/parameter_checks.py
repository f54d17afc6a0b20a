"""Preflight checks that a task's optimizer, hooks and modes work when each worker holds only part of the model."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from weft.comm.process_group_backend import process_groups
from weft.engine.evaluation.metrics import evaluating
from weft.engine.model.parameters import hooked_parameter
from weft.engine.model.self_assignments import is_self_assignment
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.engine.optimizers.parameter_replacement import optimizer_parameters, replaced_parameters
from weft.engine.optimizers.tensor_subclasses import is_subclass_tensor
from weft.errors import Incompatible, WeftError
from weft.patterns.model_parallel.dtensors import ReadFullValues, local, placed_like
from weft.patterns.model_parallel.layout import EXPERTS
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.task import Task
from weft.utils.tracebacks import one_line

STEPS = 2  # some optimizers create their state in the first step and use it in the second


def check_sharded_optimizer(
    task: Task,
    model: nn.Module,
    degree: int,
    sparse: Collection[str],
    offloads: bool = False,
    experts: Collection[str] = (),
) -> None:
    """Raise Incompatible if the optimizer fails on DTensors with ``degree`` shards, or its state cannot be saved.

    Args:
        sparse: The names of the parameters that are not sharded.
        experts: The names of the parameters that are on the experts' mesh.
    """
    optimizer = build_optimizer(task, optimizer_parameters(model))
    if offloads and any(group.get("capturable") for group in optimizer.param_groups):
        raise Incompatible(
            f"{type(optimizer).__name__} has capturable=True, which needs a GPU, but with offload=true it runs on the "
            "CPU. Remove that argument, or use -o offload=false."
        )
    if type(optimizer) in ELEMENTWISE:
        return
    name = ""
    with process_groups(SimulatedPeers(degree)):
        mesh = init_device_mesh("cpu" if offloads else next(model.parameters()).device.type, (degree,))
        tables = set(map(model.get_parameter, sparse))
        expert_mesh = init_device_mesh(mesh.device_type, (degree,), mesh_dim_names=(EXPERTS,))
        meshes = dict.fromkeys(map(model.get_parameter, experts), expert_mesh)
        sharded = [p for p in optimizer_parameters(model) if p not in tables]
        cut = {id(p): first_shard(p.detach(), meshes.get(p, mesh), degree) for p in sharded}
        cut |= {id(p): nn.Parameter(p.detach()) for p in tables}
        unused = {cut[id(p)] for p in tables}
        try:
            with replaced_parameters(model, cut):
                parts = optimizer_parameters(model)
                optimizer = build_optimizer(task, parts)
            name = type(optimizer).__name__
            for _ in range(STEPS):
                for part in parts:
                    if part.numel() and part not in unused:  # the parameters of skipped blocks are empty
                        part.grad = placed_like(torch.randn_like(local(part)), part)
                with ReadFullValues():
                    optimizer.step()
        except (WeftError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # DTensor can raise any exception type
            lack = "full parameters, but each worker holds only a shard"
            if experts:
                lack = "all parameters on one device mesh, but the option experts puts the experts on a second one"
            if offloads:
                lack = "full parameters or a GPU, but with offload=true it updates shards on the CPU"
            raise Incompatible(
                f"{name or f'The optimizer of {type(task).__name__}'} needs {lack}. Its step failed with: "
                f"{one_line(error)}. Use an elementwise optimizer (SGD, Adam, AdamW, RMSprop, ...), or a pattern that "
                "does not split parameters: --pattern pipeline, or allreduce."
            ) from error
    for value in tree_leaves(list(optimizer.state.values())):
        if isinstance(value, Tensor) and is_subclass_tensor(shard := local(value)):
            raise Incompatible(
                f"{name} keeps its state in tensors of the class {type(shard).__name__}, which cannot be saved in "
                "shards. Use another optimizer, or a pattern that does not split parameters: --pattern pipeline, or "
                "allreduce."
            )


def first_shard(tensor: Tensor, mesh: Any, degree: int) -> nn.Parameter:
    """Return the first of ``degree`` shards of ``tensor`` as a DTensor parameter. A scalar is not sharded."""
    if tensor.dim() == 0:
        return nn.Parameter(tensor.to(mesh.device_type, copy=True))
    part = tensor.chunk(degree)[0].to(mesh.device_type, copy=True)
    return nn.Parameter(
        DTensor.from_local(part, mesh, [Shard(0)], run_check=False, shape=tensor.shape, stride=tensor.stride())
    )


def check_hooks(task: Task, model: nn.Module, in_parts: bool) -> None:
    """Raise Incompatible if the task has gradient hooks or optimizer step hooks, which would see only partial data.

    Args:
        in_parts: Whether individual parameters are sharded, as opposed to the model only being split into stages. This
            affects only the error message.
    """
    task_name = type(task).__name__
    if name := hooked_parameter(model):
        seen = "each worker holds only a shard of the gradient" if in_parts else "it would run for each micro-batch"
        raise Incompatible(
            f"Parameter {name!r} of {task_name}'s model has a gradient hook, which is not supported because {seen}. "
            "Clip with -o clip_norm=VALUE, scale updates with a parameter group that has its own learning rate, or use "
            "--pattern allreduce."
        )
    optimizer = build_optimizer(task, optimizer_parameters(model))
    if has_hooks(optimizer):
        raise Incompatible(
            f"{task_name}'s {type(optimizer).__name__} has step hooks, which would see only the parameters that one "
            "worker holds. Clip with -o clip_norm=VALUE instead of a hook, or use --pattern allreduce."
        )


def check_frozen(task: Task, model: nn.Module) -> None:
    """Raise Incompatible if ``task.optimizer`` freezes a parameter.

    A pipeline needs to know which parameters are trainable before it creates the optimizer.
    """
    others = {id(p): nn.Parameter(p.detach()) for p in model.parameters() if p.is_floating_point()}
    with replaced_parameters(model, others):
        try:
            build_optimizer(task, optimizer_parameters(model))
        except Exception:  # the task may accept only the parameters that model() left trainable
            return
        name = next((n for n, p in model.named_parameters() if not p.requires_grad and p.is_floating_point()), "")
    if name:
        raise Incompatible(
            f"{type(task).__name__}.optimizer freezes parameter {name!r}, but a pipeline determines the trainable "
            "parameters before it creates the optimizer. Freeze it in model(), or use --pattern sharded or allreduce."
        )


def check_modes(task: Task, model: nn.Module) -> None:
    """Raise Incompatible if ``model.eval()`` or ``model.train()`` modifies a parameter, which sharding would break."""
    names = {p.untyped_storage().data_ptr(): n for n, p in model.named_parameters() if p.numel()}
    places = {n: p.data_ptr() for n, p in model.named_parameters()}
    written: list[str] = []

    class Writes(TorchDispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if is_self_assignment(func, args):
                return args[0]
            for argument, value in zip(func._schema.arguments, args, strict=False):
                if argument.alias_info is not None and argument.alias_info.is_write and isinstance(value, Tensor):
                    written.extend(filter(None, [names.get(value.untyped_storage().data_ptr())]))
            return func(*args, **(kwargs or {}))

    with Writes(), evaluating(model, gradients=True):  # type: ignore[no-untyped-call]
        written += [n for n, p in model.named_parameters() if p.data_ptr() != places[n]]
    if written:
        kind = type(model.get_submodule(written[0].rpartition(".")[0])).__name__
        raise Incompatible(
            f"eval() and train() of {kind} write to parameter {written[0]!r} of {type(task).__name__}'s model, but "
            "each worker holds only a shard of it. LoRA layers do this when they merge their weights. Disable "
            "merging (merge_weights=False in loralib), or use --pattern pipeline or allreduce."
        )
