"""Builds the model of a worker or a server without allocating its sliced tables."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.context import Context
from weft.engine.model.batch_placement import place_model
from weft.engine.model.deferred_rows import RowwiseInit
from weft.engine.state.model_state import first_names
from weft.errors import TaskError


def build_model(ctx: Context) -> tuple[nn.Module, RowwiseInit]:
    """Return the cast model, and its recorded initialization. Only the sliced tables may lack values."""
    sharding = ctx.facts.sharding
    init = RowwiseInit(sharding.max_table_bytes or math.inf)
    with init if sharding.sliced_tables and not sharding.why_not_deferred else nullcontext():
        model = place_model(ctx.task.model(), None, ctx.facts.casting)
    init.materialize_model(model, skip=sharding.sliced_tables)
    return model, init


def replace_table(name: str, table: nn.Parameter, values: Tensor) -> None:
    """Make ``table`` a tensor of any type, shape and device. It keeps its identity, attributes and gradient hooks."""
    replacement = nn.Parameter(values, table.requires_grad)
    vars(replacement).update(vars(table))
    hooks = list((table._backward_hooks or {}).values())
    try:
        torch.utils.swap_tensors(table, replacement)
    except RuntimeError as error:
        raise TaskError(
            f"model() keeps a view of the sparse table {name!r} or a result computed from it, which would not follow "
            "the servers' updates. Compute it where it is used, or create the layer with sparse=False."
        ) from error
    table._backward_hooks = None
    for hook in hooks:
        table.register_hook(hook)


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
