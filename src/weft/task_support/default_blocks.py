"""The default of ``Task.blocks``, and a record of its results, which tells them from the blocks that a task chooses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import nn

_detected: ContextVar[list[nn.Module]] = ContextVar("detected")


def outermost(module: nn.Module) -> list[nn.Module]:
    """Detect the blocks of ``module``: the entries of its outermost ``ModuleList`` and ``Sequential`` containers.

    Entries without parameters are skipped. If this finds no blocks, return the direct children that have parameters.
    """
    from torch import nn

    blocks: list[nn.Module] = []

    def walk(module: nn.Module, listed: bool) -> None:
        for child in module.children():
            if isinstance(child, nn.ModuleList | nn.Sequential):
                walk(child, True)
            elif listed:
                if any(True for _ in child.parameters()) and child not in blocks:
                    blocks.append(child)
            else:
                walk(child, False)

    walk(module, isinstance(module, nn.ModuleList | nn.Sequential))
    blocks = blocks or [child for child in module.children() if any(True for _ in child.parameters())]
    _detected.get([]).extend(blocks)
    return blocks


@contextmanager
def recording_detected() -> Iterator[list[nn.Module]]:
    """Yield a list that collects the blocks which ``outermost`` detects in this context."""
    detected: list[nn.Module] = []
    token = _detected.set(detected)
    try:
        yield detected
    finally:
        _detected.reset(token)
