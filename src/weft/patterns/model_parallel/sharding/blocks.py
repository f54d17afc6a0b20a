"""Decides whether FSDP gathers a model block by block, and in which order the blocks are expected."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from weft.engine.model.blocks import has_own_blocks
from weft.engine.preflight.abridgement import Abridgement
from weft.task import Task


def is_gathered_at_once(task: Task, model: nn.Module, grain_bytes: int) -> bool:
    """Return True if ``model`` is so small that FSDP should gather it as one unit instead of block by block.

    Blocks that the task defines are always kept. So are those of a model with several dtypes.
    """
    params = list(model.parameters())
    return (
        not has_own_blocks(task, model)
        and len({p.dtype for p in params}) == 1
        and Abridgement.of(model).param_bytes < grain_bytes
    )


def in_call_order(blocks: Sequence[str], calls: Sequence[str]) -> list[str]:
    """Sort the names of ``blocks`` by their first occurrence in ``calls``.

    A block that was not called goes next to its siblings. If none of them was called, it goes first.
    """
    order = list(dict.fromkeys(calls))
    num_first = 0
    for index, name in enumerate(blocks):
        if name in order:
            continue
        siblings = [other for other in order if other.rpartition(".")[0] == name.rpartition(".")[0]]
        if index and blocks[index - 1] in siblings:
            position = order.index(blocks[index - 1]) + 1
        else:
            position = order.index(siblings[0]) if siblings else num_first
        order.insert(position, name)
        num_first += position == num_first
    return order
