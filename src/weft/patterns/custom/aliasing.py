"""Saves ``Worker.state`` so that tensors that share memory do so again after loading, as with ``torch.save``.

A pattern may keep the parameters themselves, or a flat buffer together with views of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

#: The key of the dict that replaces a tensor whose memory is shared.
VIEW = "weft view"


def pack(state: Any, params: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return ``state`` with a description in place of each tensor that shares memory, and that memory once."""
    names = {id(parameter): name for name, parameter in params.items()}
    owners: dict[int, str | int] = {_address(parameter): name for name, parameter in params.items()}
    counts = Counter(map(_address, tree_leaves(state)))
    buffers: list[Tensor] = []

    def describe(leaf: Any) -> Any:
        if id(leaf) in names:
            return {VIEW: names[id(leaf)]}
        address = _address(leaf)
        if not address or (address not in owners and counts[address] == 1):
            return leaf
        if address not in owners:
            owners[address] = len(buffers)
            buffers.append(leaf.new_empty(0, dtype=torch.uint8).set_(leaf.untyped_storage()))
        layout = [leaf.storage_offset(), list(leaf.shape), list(leaf.stride())]
        return {VIEW: owners[address], "like": leaf.new_empty(0), "layout": layout}

    return {"tree": tree_map(describe, state), "buffers": buffers}


def unpack(packed: Mapping[str, Any], params: Mapping[str, Tensor]) -> Any:
    """Invert ``pack``."""
    owners: dict[Any, Tensor] = dict(params)
    for number, buffer in enumerate(packed["buffers"]):
        owners[number] = buffer.clone()  # a loaded tensor may be a part of a larger storage

    def is_view(node: Any) -> bool:
        return isinstance(node, dict) and VIEW in node

    def rebuild(node: Any) -> Any:
        if not is_view(node):
            return node
        owner = owners[node[VIEW]]
        if "layout" not in node:
            return owner
        view = owner.new_empty(0, dtype=node["like"].dtype)
        return view.set_(owner.untyped_storage(), *node["layout"])

    return tree_map(rebuild, packed["tree"], is_leaf=is_view)


def _address(value: Any) -> int:
    """Return the address of a dense tensor's storage, or 0 for any other value."""
    if not isinstance(value, Tensor) or value.layout != torch.strided:
        return 0
    return value.untyped_storage().data_ptr()
