"""Gathers a block whose backward pass does not begin at one of its outputs.

FSDP gathers a block again when a gradient reaches its output. That is too late, or never happens, if the block stores
an auxiliary loss, returns a custom object, or returns a view that is then changed in place. Autograd runs its nodes in
the reverse order of their creation, so a block's *entry* is the last of its nodes on which the loss depends.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from torch.autograd.graph import Node


class BlockCall(NamedTuple):
    """One forward pass of a block. Nodes are identified by their sequence numbers."""

    created: range
    outputs: Collection[int]  # FSDP has hooked these
    gather: Callable[[Any], None]


def hook_entries(calls: Iterable[BlockCall], reached: Mapping[int, Node]) -> tuple[bool, ...]:
    """Hook the entries that FSDP has missed, and return whether the backward pass will enter each of the ``calls``."""
    numbers = [-1, *sorted(reached)]
    is_entered = []
    for call in calls:
        entry = numbers[bisect_left(numbers, call.created.stop) - 1]
        is_entered.append(entry in call.created)
        if entry in call.created and entry not in call.outputs:
            reached[entry].register_prehook(call.gather)
    return tuple(is_entered)
