"""A check that a checkpoint matches a model, by the names and shapes of their tensors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn

from weft.errors import CheckpointError

#: Marks the entry in which bitsandbytes stores the settings of a 4-bit weight, as the bytes of a JSON text.
QUANTIZATION_SETTINGS = ".quant_state.bitsandbytes__"


def fixed_shape(name: str, value: Any) -> tuple[int, ...]:
    """Return the shape of a state_dict's entry, or () if it has none or its length depends on its values."""
    return () if QUANTIZATION_SETTINGS in name else tuple(getattr(value, "shape", ()))


def check_same_model(saved: Mapping[str, Any], model: nn.Module) -> None:
    """Raise a CheckpointError that lists the differences, unless ``saved`` is a state_dict of this model."""
    if differs := describe_differences(saved, model.state_dict(), "the checkpoint", "the task's model"):
        raise CheckpointError(
            f"The checkpoint is for a different model: {differs}. Use the task and options that saved the checkpoint."
        )


def describe_differences(a: Mapping[str, Any], b: Mapping[str, Any], first: str, second: str, most: int = 5) -> str:
    """Describe how the tensor names and shapes of two state dicts differ, or return "" if they match.

    Args:
        first: The name for ``a`` in the description.
        second: The name for ``b`` in the description.
        most: The maximum number of differences to list.
    """
    differences = [f"{name} (only in {first if name in a else second})" for name in sorted(a.keys() ^ b.keys())]
    for name in (name for name in a if name in b):
        shape, other = (fixed_shape(name, each[name]) for each in (a, b))
        if shape != other:
            differences.append(f"{name} has shape {shape} in {first} and {other} in {second}")
    return ", ".join(differences[:most]) + (f" and {len(differences) - most} more" if len(differences) > most else "")
