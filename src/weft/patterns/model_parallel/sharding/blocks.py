"""Decides whether FSDP gathers a model block by block."""

from __future__ import annotations

from torch import nn

from weft.engine.model.blocks import has_own_blocks
from weft.engine.preflight.abridgement import Abridgement
from weft.task import Task


def is_gathered_at_once(task: Task, model: nn.Module, grain_bytes: int) -> bool:
    """Return True if ``model`` is so small that FSDP should gather it as one unit instead of block by block.

    Blocks that the task defines are always kept. So are those of a model with several dtypes, which FSDP cannot mix.
    """
    params = list(model.parameters())
    return (
        not has_own_blocks(task, model)
        and len({p.dtype for p in params}) == 1
        and Abridgement.of(model).param_bytes < grain_bytes
    )
