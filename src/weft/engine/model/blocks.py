"""Finds a model's blocks: the submodules that are gathered, recomputed, compiled or assigned to a stage as units."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from weft.errors import TaskError
from weft.task import Task
from weft.task_support.default_blocks import outermost, recording_detected
from weft.utils.name_lists import summarize_names

EXAMPLE = """    def blocks(self, model):
        return list(model.layers)  # submodules of the model, in execution order"""


def find_blocks(task: Task, model: nn.Module, disjoint: bool = True) -> dict[str, nn.Module]:
    """Return the model's blocks by name.

    The blocks come from ``task.blocks``, whose default detects them. An override may pass detected blocks on.
    Every block has parameters, and no block contains another.

    Args:
        disjoint: Whether to forbid shared parameters. If true, a detected block that shares a parameter with the rest
            of the model is skipped, and TaskError is raised if two of the task's own blocks share one.
    """
    names = {module: name for name, module in model.named_modules() if name}
    modules, detected = ask_task(task, model)
    if not is_default(modules, detected, model):
        modules = check(task, names, modules)
    blocks = {names[block]: block for block in modules if block is not model}
    if disjoint:
        unshared = with_own_parameters(model, blocks)
        blocks = {name: block for name, block in blocks.items() if name in unshared or block not in detected}
    if disjoint and (shared := shared_parameter(blocks)):
        raise TaskError(
            f"Parameter {shared[0]} is used by the blocks {shared[1]} and {shared[2]}, so each block would train a "
            f"separate copy. In {type(task).__name__}.blocks, merge them into one block or omit both. For "
            f"example:\n{EXAMPLE}"
        )
    return blocks


def has_own_blocks(task: Task, model: nn.Module) -> bool:
    """Return True if the task chooses its blocks, instead of keeping the default or returning it unchanged."""
    return not is_default(*ask_task(task, model), model)


def ask_task(task: Task, model: nn.Module) -> tuple[Any, set[nn.Module]]:
    """Return the result of ``task.blocks``, and the blocks that its default has detected meanwhile."""
    is_overridden = type(task).blocks is not Task.blocks  # otherwise the task may have an attribute of that name
    with recording_detected() as detected:
        modules = task.blocks(model) if is_overridden else outermost(model)
    return modules, set(detected)


def is_default(modules: Any, detected: set[nn.Module], model: nn.Module) -> bool:
    default = outermost(model)
    return isinstance(modules, list | tuple) and list(modules) == default and detected.issuperset(default)


def check(task: Task, names: dict[nn.Module, str], inputs: Any) -> Sequence[nn.Module]:
    method = f"{type(task).__name__}.blocks"
    if isinstance(inputs, nn.ModuleList | nn.Sequential):
        inputs = list(inputs)
    if not isinstance(inputs, list | tuple) or not all(isinstance(block, nn.Module) for block in inputs):
        raise TaskError(
            f"{method} returned {type(inputs).__name__}. Return a list of the model's submodules. "
            f"For example:\n{EXAMPLE}"
        )
    for block in inputs:
        if block not in names:
            raise TaskError(
                f"{method} returned a {type(block).__name__} that is not part of the model. Return the model's own "
                f"submodules. For example:\n{EXAMPLE}"
            )
        if not any(True for _ in block.parameters()):
            raise TaskError(f"{method} returned {names[block]!r}, which has no parameters. Remove it from the list.")
    for inner in inputs:
        for outer in inputs:
            if inner is not outer and names[inner].startswith(f"{names[outer]}."):
                raise TaskError(
                    f"{method} returned {names[inner]!r}, which is nested in {names[outer]!r}. Return only one of them."
                )
    if len({id(block) for block in inputs}) < len(inputs):
        raise TaskError(f"{method} returned a module twice. Return each module once.")
    return list(inputs)


def with_own_parameters(model: nn.Module, blocks: dict[str, nn.Module]) -> dict[str, nn.Module]:
    """Return the blocks that share no parameter (such as a tied embedding) with the rest of the model."""
    homes: dict[nn.Module, set[str]] = {}
    for name, block in blocks.items():
        for module in block.modules():
            homes.setdefault(module, set()).add(name)
    users: dict[nn.Parameter, set[str]] = {}
    for module in model.modules():
        for p in module._parameters.values():
            if p is not None:
                users.setdefault(p, set()).update(homes.get(module, {""}))
    return {name: block for name, block in blocks.items() if all(users[p] == {name} for p in block.parameters())}


def shared_parameter(blocks: dict[str, nn.Module]) -> tuple[str, str, str] | None:
    """Return ``(parameter, block, other block)`` for the first parameter that two blocks share, or None."""
    owner: dict[int, tuple[str, str]] = {}
    for block_name, block in blocks.items():
        for name, p in block.named_parameters():
            if owner.setdefault(id(p), (block_name, name))[0] != block_name:
                return f"{block_name}.{name}", owner[id(p)][0], block_name
    return None


def kind_of(name: str) -> str:
    """Return the name that a module shares with its counterparts in the other blocks."""
    return summarize_names([f".{name}"])
