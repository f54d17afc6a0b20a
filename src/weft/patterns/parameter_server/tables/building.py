"""Builds the model of a worker or a server without allocating its sliced tables."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from contextlib import nullcontext, suppress
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.context import Context
from weft.engine.model.batch_placement import place_model
from weft.engine.model.deferred_rows import RowwiseInit
from weft.engine.state.model_state import first_names
from weft.errors import TaskError
from weft.patterns.parameter_server.facts import TableFacts


class KeptView(TaskError):
    """Raised when a table cannot be replaced in place, because another tensor refers to it."""


def build_model(ctx: Context) -> tuple[nn.Module, RowwiseInit]:
    """Return the cast model, and its recorded initialization. Only the sliced tables may lack values."""
    build = ctx.facts.model.build
    init = RowwiseInit(TableFacts.of(ctx.facts).max_table_bytes or math.inf)
    with init if build.sliced_tables and not build.why_not_deferred else nullcontext():
        model = place_model(ctx.task.model(), None, ctx.facts.model.casting)
    init.materialize_model(model, skip=build.sliced_tables)
    return model, init


def replace_table(name: str, table: nn.Parameter, values: Tensor) -> None:
    """Make ``table`` a tensor of any type, shape and device. It keeps its identity, attributes and gradient hooks."""
    replacement = nn.Parameter(values, table.requires_grad)
    vars(replacement).update(vars(table))
    hooks = list((table._backward_hooks or {}).values())
    try:
        torch.utils.swap_tensors(table, replacement)
    except RuntimeError as error:
        raise KeptView(f"model() keeps a view of the sparse table {name!r}, or a result computed from it") from error
    table._backward_hooks = None
    for hook in hooks:
        table.register_hook(hook)


def replace_in_model(model: nn.Module, name: str, values: Tensor) -> None:
    """Replace a table in place, or with a new parameter if the task keeps a view of the old one."""
    table = model.get_parameter(name)
    with suppress(KeptView):
        return replace_table(name, table, values)

    replacement = nn.Parameter(values, table.requires_grad)
    vars(replacement).update(vars(table))
    for hook in (table._backward_hooks or {}).values():
        replacement.register_hook(hook)
    for module in model.modules():
        module._parameters.update({key: replacement for key, p in module._parameters.items() if p is table})

    def reject(gradient: Tensor) -> None:
        raise TaskError(
            f"The loss reaches the sparse table {name!r} through a tensor that model() has kept, so that gradient "
            "would be lost. Read layer.weight where you need it."
        )

    table.register_hook(reject)


def split_off_tables(
    state: Mapping[str, Any], model: nn.Module, names: Collection[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split ``state`` into a state dict that loads all but the tables ``names``, and the saved tables."""
    rest = dict(state)
    tables = {}
    for alias, name in first_names(model).items():
        if name in names and alias in state and state[alias].shape == model.get_parameter(name).shape:
            tables[name] = state[alias]
            rest[alias] = model.get_parameter(name)
    return rest, tables
