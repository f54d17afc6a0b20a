"""Preflight checks that a task's optimizer, hooks and loss work when each worker holds only part of the model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten

from weft.comm.process_group_backend import process_groups
from weft.engine.evaluation.metrics import evaluating
from weft.engine.model.blocks import find_blocks
from weft.engine.model.parameters import hooked_parameter
from weft.engine.model.self_assignments import is_self_assignment
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.engine.optimizers.parameter_replacement import optimizer_parameters, replaced_parameters
from weft.errors import Incompatible, TaskError, WeftError
from weft.patterns.model_parallel.dtensors import SAFE_WHEN_SHARDED, ReadFullValues, local, placed_like
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.patterns.model_parallel.torch_functions import SETS_REQUIRES_GRAD
from weft.task import Task
from weft.utils.tracebacks import one_line

STEPS = 2  # some optimizers create their state in the first step and use it in the second


def check_sharded_optimizer(task: Task, model: nn.Module, degree: int) -> None:
    """Raise Incompatible if the optimizer fails on parameters that are DTensors with ``degree`` shards."""
    if type(build_optimizer(task, optimizer_parameters(model))) in ELEMENTWISE:
        return
    name = ""
    with process_groups(SimulatedPeers(degree)):
        mesh = init_device_mesh(next(model.parameters()).device.type, (degree,))
        cut = {id(p): first_shard(p.detach(), mesh, degree) for p in optimizer_parameters(model)}
        try:
            with replaced_parameters(model, cut):
                parts = optimizer_parameters(model)
                optimizer = build_optimizer(task, parts)
            name = type(optimizer).__name__
            for _ in range(STEPS):
                for part in parts:
                    if part.numel():  # the parameters of skipped blocks are empty
                        part.grad = placed_like(torch.randn_like(local(part)), part)
                with ReadFullValues():
                    optimizer.step()
        except (WeftError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # DTensor can raise any exception type
            raise Incompatible(
                f"{name or f'The optimizer of {type(task).__name__}'} needs full parameters, but each worker holds "
                f"only a shard. Its step failed with: {one_line(error)}. Use an elementwise optimizer (SGD, Adam, "
                "AdamW, RMSprop, ...), or a pattern that does not split parameters: --pattern pipeline, or allreduce."
            ) from error


def first_shard(tensor: Tensor, mesh: Any, degree: int) -> nn.Parameter:
    """Return the first of ``degree`` shards of ``tensor`` as a DTensor parameter. A scalar is not sharded."""
    if tensor.dim() == 0:
        return nn.Parameter(tensor.clone())
    part = tensor.chunk(degree)[0].clone()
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


def check_uses(
    task: Task, model: nn.Module, loss: Callable[[], Any], stays: bool, has_root: bool = False, freezes: bool = False
) -> Any:
    """Check that ``loss`` uses each parameter only while FSDP would have it gathered, and return its result.

    A parameter is gathered during the forward pass of its block. Parameters outside any block are gathered when the
    model is called.

    Args:
        stays: Whether blocks stay gathered after their forward pass (``reshard=false``).
        has_root: Whether the parameters outside any block are gathered from the start.
        freezes: Whether ``loss`` leaves a parameter frozen. One that restores ``requires_grad`` may set it anywhere.

    Raises:
        TaskError: If a parameter is used while it would be sharded, or is shared across a block boundary.
        Incompatible: If a parameter is a scalar, or if ``loss`` never calls the model itself.
    """
    task_name = type(task).__name__
    _check_no_scalars(task_name, model)
    blocks = find_blocks(task, model)
    homes = _parameter_homes(task_name, model, blocks)
    inside = {""} if has_root else set()
    flagged_shards: set[int] = set()  # the parameters whose requires_grad was set while they were sharded
    unsure: dict[str, set[int]] = defaultdict(set)  # those that were set again since their block was last called

    def enter(unit: str, *hook_args: Any) -> None:
        inside.add(unit)
        unsure[unit].clear()  # see link_requires_grad

    handles = []
    for unit, module in {**blocks, "": model}.items():
        handles.append(module.register_forward_pre_hook(partial(enter, unit), prepend=True))
        if unit and not stays:  # parameters outside any block stay gathered after the model's forward pass
            handles.append(module.register_forward_hook(lambda *_, unit=unit: inside.discard(unit), always_call=True))

    class Uses(TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            names_type = func is Tensor.type and len(args) == 1 and not kwargs  # as in the repr of a ParameterDict
            if not (func in SAFE_WHEN_SHARDED or names_type) or (freezes and func in SETS_REQUIRES_GRAD):
                for t in tree_flatten((args, kwargs))[0]:
                    if (at := homes.get(id(t))) is not None and at[1] not in inside:
                        raise TaskError(used_outside_message(task_name, *at, func))
                    if at is not None and id(t) in unsure[at[1]] and torch.is_grad_enabled():
                        raise TaskError(
                            f"{task_name}.loss sets requires_grad of parameter {at[0]!r} before and after it calls the "
                            "model, and then uses it. The second change may not have reached the gathered parameter "
                            "yet. Use torch.no_grad() or detach() instead, or use --pattern allreduce."
                        )
            elif func in SETS_REQUIRES_GRAD and id(args[0]) in homes:
                _, unit = homes[id(args[0])]
                if unit not in inside:
                    flagged_shards.add(id(args[0]))
                elif id(args[0]) in flagged_shards:
                    unsure[unit].add(id(args[0]))
            return func(*args, **(kwargs or {}))

    try:
        with Uses():
            output = loss()
    finally:
        for handle in handles:
            handle.remove()
    if "" not in inside:
        raise Incompatible(
            f"{task_name}.loss calls submodules of its model ({type(model).__name__}) but never model(...) itself, "
            "which fully_shard needs to detect the start of a step. Move the computation into the model's forward and "
            "call the model, or use --pattern allreduce, tensor or pipeline."
        )
    return output


def _check_no_scalars(task_name: str, model: nn.Module) -> None:
    for name, p in model.named_parameters():
        if p.dim() == 0:
            raise Incompatible(
                f"Parameter {name!r} of {task_name}'s model is a scalar, which fully_shard does not support. Give it "
                "one dimension (torch.tensor([x]) instead of torch.tensor(x)), or use --pattern allreduce, tensor or "
                "pipeline."
            )


def _parameter_homes(task_name: str, model: nn.Module, blocks: dict[str, nn.Module]) -> dict[int, tuple[str, str]]:
    """Map the id of each parameter to its name and the block that gathers it, which is "" for the model itself."""
    inner = {id(m): name for name, block in reversed(blocks.items()) for m in block.modules()}
    homes: dict[int, tuple[str, str]] = {}
    for prefix, module in model.named_modules():
        unit = inner.get(id(module), "")
        for last, p in module.named_parameters(prefix, recurse=False):
            name, home = homes.setdefault(id(p), (last, unit))
            if home != unit:
                raise TaskError(
                    f"{task_name}'s model shares one parameter between two modules that are gathered at different "
                    f"times: {name!r} and {last!r}. Put both modules in the same block in the task's blocks(model), or "
                    "use --pattern allreduce, tensor or pipeline."
                )
    return homes


def check_results(task: Task, model: nn.Module, loss: Callable[[], Tensor]) -> None:
    """Raise TaskError if FSDP would fail to gather a block's parameters before the block's backward pass.

    FSDP triggers the gather from gradient hooks on the block's output tensors. These hooks miss tensors inside custom
    objects, and views that are later modified in place.
    """
    from weft.patterns.model_parallel.sharding.fsdp_hooks import collect_grad_tensors

    task_name = type(task).__name__
    before = {p: p.grad for p in model.parameters()}
    blocks = find_blocks(task, model)
    owner = {p.untyped_storage().data_ptr(): n for n, block in blocks.items() for p in block.parameters() if p.numel()}
    gathered: set[str] = set()
    missed: list[str] = []

    def watch(name: str, module: nn.Module, args: Any, output: Any) -> None:
        if torch.is_grad_enabled():
            for t in collect_grad_tensors(output):
                t.register_hook(lambda grad: gathered.add(name))

    def read(saved: Tensor) -> Tensor:
        name = owner.get(saved.untyped_storage().data_ptr()) if saved.layout == torch.strided else None
        if name is not None and name not in gathered:
            missed.append(name)
        return saved

    handles = [block.register_forward_hook(partial(watch, name)) for name, block in blocks.items()]
    try:
        with torch.autograd.graph.saved_tensors_hooks(lambda t: t, read):
            output = loss()
        output.backward()
    finally:
        for handle in handles:
            handle.remove()
        for p, grad in before.items():
            p.grad = grad
    if missed:
        raise TaskError(
            f"The backward pass needs the parameters of block {missed[0]!r} of {task_name}'s model before a gradient "
            "reaches the block's output, so they would not be gathered yet. This happens if a block returns a custom "
            "object, stores a result elsewhere (such as an auxiliary loss in an attribute), or returns a view "
            "(.view, .transpose, a slice, or the 3D output of a Linear) that is then modified in place, for example "
            "by ReLU(inplace=True). Return all results as tensors or in tuples, dicts or dataclasses, remove "
            "inplace=True, and write x = x + y instead of x += y. Alternatively, use -o reshard=false, or --pattern "
            "allreduce."
        )


def used_outside_message(task_name: str, name: str, unit: str, func: Any) -> str:
    """Return the error message for a parameter that the task uses or freezes while it is sharded.

    Args:
        name: The parameter's name.
        unit: The name of the block that gathers it, or "" for the model itself.
        func: The torch function that was called on it.
    """
    if func in SETS_REQUIRES_GRAD:
        return (
            f"{task_name}.loss freezes parameter {name!r} during training, when each worker holds only a shard of it. "
            "Unfreeze it before loss returns, freeze it in model() for the whole run, or use --pattern allreduce."
        )
    where = f"the forward pass of block {unit!r}" if unit else "the model's forward pass"
    by = getattr(func, "__name__", str(func))
    if by == "__get__":  # a property, such as .data
        by = f".{func.__self__.__name__}"
    return (
        f"{task_name} uses parameter {name!r} outside {where} ({by}), where each worker holds only a shard of it. Use "
        "it inside forward (which can compute and return a penalty), leave it to the optimizer (weight_decay for an L2 "
        "penalty), or use --pattern allreduce."
    )
