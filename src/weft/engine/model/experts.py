"""Finds the modules that hold the experts of a mixture of experts, by the convention of transformers."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable

from torch import nn


def count_experts(module: nn.Module) -> int:
    """Return ``module.num_experts`` if all of the module's parameters are stacked by expert, and otherwise 0."""
    count = inspect.getattr_static(module, "num_experts", None)
    if type(count) is not int:
        return 0
    shapes = [p.shape for p in module.parameters()]
    has_matrices = any(len(shape) > 2 for shape in shapes)  # a router has only one row per expert
    return count if has_matrices and all(shape[:1] == (count,) for shape in shapes) else 0


def find_experts(model: nn.Module) -> dict[str, nn.Module]:
    """Return the innermost submodules that hold stacked experts, by name."""
    found = {name: module for name, module in model.named_modules() if name and count_experts(module)}
    return {name: module for name, module in found.items() if not any(other.startswith(f"{name}.") for other in found)}


def enclosing_layers(model: nn.Module, blocks: Iterable[str], modules: Collection[str]) -> list[str]:
    """Name the outermost submodules of ``blocks`` that enclose some ``modules``, such as experts and their router."""
    layers = []

    def visit(parent: str) -> None:
        for name, child in model.get_submodule(parent).named_children():
            path = f"{parent}.{name}".lstrip(".")
            if not any(each.startswith(f"{path}.") for each in modules):
                continue
            if isinstance(child, nn.ModuleList | nn.ModuleDict):  # it is never called
                visit(path)
            else:
                layers.append(path)

    for block in blocks:
        visit(block)
    return layers
