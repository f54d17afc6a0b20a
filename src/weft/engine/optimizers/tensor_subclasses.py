"""Conversion between tensor subclasses, such as the moments of an 8-bit optimizer, and state that a checkpoint holds.

A subclass describes itself with ``__tensor_flatten__``, as it does for ``torch.compile``. A checkpoint names its class,
but never causes an import. The class must be one that the task's own code has defined or imported.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from weft.errors import CheckpointError

CLASS = "tensor subclass"  # the key that marks a flattened tensor


def is_subclass_tensor(value: Any) -> bool:
    """Return True for a tensor that consists of other tensors. A DTensor does not count, since it is sharded."""
    return isinstance(value, Tensor) and hasattr(value, "__tensor_flatten__") and not hasattr(value, "placements")


def flatten_subclasses(state: Any) -> Any:
    """Return the nested ``state`` with a dict of plain values in place of each subclass. No tensor is copied."""

    def flatten(value: Any) -> Any:
        if not is_subclass_tensor(value):
            return value
        names, context = value.__tensor_flatten__()
        return {
            CLASS: type(value).__qualname__,
            "tensors": {name: flatten(getattr(value, name)) for name in names},
            "context": context,
            "shape": list(value.shape),
            "stride": list(value.stride()),
        }

    return tree_map(flatten, state)


def rebuild_subclasses(
    state: Any, optimizer: torch.optim.Optimizer, device: torch.device, classes: Sequence[type] | None = None
) -> Any:
    """Reverse ``flatten_subclasses``, with copies on ``device``.

    Raise CheckpointError if a class is not in ``classes``, which default to all that the process has defined so far.
    """

    def is_flattened(value: Any) -> bool:
        return isinstance(value, dict) and CLASS in value

    def rebuild(value: Any) -> Any:
        if not is_flattened(value):
            return value
        kind = _find_class(value[CLASS], optimizer, known_subclasses() if classes is None else classes)
        tensors = {
            name: rebuild(each) if is_flattened(each) else each.to(device, copy=True)
            for name, each in value["tensors"].items()
        }
        return kind.__tensor_unflatten__(tensors, value["context"], torch.Size(value["shape"]), tuple(value["stride"]))

    return tree_map(rebuild, state, is_leaf=is_flattened)


def known_subclasses(base: type = Tensor) -> list[type]:
    """Return the direct and indirect subclasses of ``base``, with newer ones after their older siblings."""
    children: list[type] = base.__subclasses__()
    return [each for child in children for each in (child, *known_subclasses(child))]


def _find_class(name: str, optimizer: torch.optim.Optimizer, classes: Sequence[type]) -> Any:
    # The module is not saved, because that of a task's file depends on how the file was loaded.
    named = [each for each in classes if each.__qualname__ == name and hasattr(each, "__tensor_unflatten__")]
    if not named:
        raise CheckpointError(
            f"Cannot restore the state of {type(optimizer).__name__}, which contains tensors of the class {name}. Weft "
            "never imports a class that a checkpoint names. Import it at the top of the task's file, and make sure "
            "that it defines __tensor_unflatten__."
        )
    package = type(optimizer).__module__.partition(".")[0]
    related = [each for each in named if each.__module__.partition(".")[0] == package]
    return (related or named)[-1]
