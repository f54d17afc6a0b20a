"""Inspects the graph that autograd has recorded."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node


def nodes_behind(roots: Iterable[Node | None]) -> Iterator[Any]:
    """Yield each node that a backward pass from ``roots`` runs. The order depends only on the graph."""
    pending = list(roots)
    seen = set[Node]()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen:
            seen.add(node)
            pending += [source for source, _ in node.next_functions]
            yield node


def leaves_behind(*roots: Node | None) -> Iterator[Tensor]:
    """Yield the tensors that receive a gradient from ``roots``, except those inside a reentrant checkpoint."""
    for node in nodes_behind(roots):
        if isinstance(leaf := getattr(node, "variable", None), Tensor):
            yield leaf


def is_in_backward_pass() -> bool:
    return torch._C._current_graph_task_id() != -1
