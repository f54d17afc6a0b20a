"""Accumulates the gradient of a large embedding table row by row.

A backward pass otherwise allocates, zeroes and adds a gradient of the table's size. For a small language model on a
CPU, that is about half of the fixed cost of a micro-batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

MIN_ELEMENTS = 1 << 20


def large_tables(model: nn.Module) -> list[nn.Embedding]:
    """Return the dense embeddings on the CPU for which a sparse gradient is faster and equally precise."""
    return [
        module
        for module in model.modules()
        if type(module) is nn.Embedding
        and not (module.sparse or module.scale_grad_by_freq)
        and module.weight.is_cpu
        and module.weight.dtype in (torch.float32, torch.float64)
        and module.weight.numel() >= MIN_ELEMENTS
    ]


@contextmanager
def adding_rows(tables: Sequence[nn.Embedding]) -> Iterator[None]:
    """Make lookups sparse once their table has a dense gradient, to which autograd then adds the rows in place."""
    with ExitStack() as hooks:
        for table in tables:
            hooks.enter_context(table.register_forward_pre_hook(_before_lookup))
            hooks.enter_context(table.register_forward_hook(_after_lookup, always_call=True))
        yield


def _before_lookup(table: Any, _: Any) -> None:
    if not torch.compiler.is_compiling():
        weight = table.weight
        table.sparse = type(weight) is nn.Parameter and weight.grad is not None and not weight._backward_hooks


def _after_lookup(table: Any, *_: Any) -> None:
    if not torch.compiler.is_compiling():
        table.sparse = False
