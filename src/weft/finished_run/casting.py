"""Conversion of a stored model to another floating-point dtype, one block at a time."""

from __future__ import annotations

import math
import mmap
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.errors import ConfigError, UnknownName
from weft.resilience.checkpoint import StoredTensor
from weft.resilience.checkpoint.same_model import QUANTIZATION_SETTINGS
from weft.resilience.checkpoint.stored_tensor import block_rows
from weft.utils.dtype_names import dtype_name

DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16, "float32": torch.float32}
SHORT_NAMES = {"bf16": "bfloat16", "fp16": "float16", "fp32": "float32"}
CHUNKS_PER_BLOCK = 4  # so that a 16-bit block and an unconverted chunk need no more memory than a float32 block


def parse_dtype(dtype: str | torch.dtype) -> torch.dtype:
    name = dtype_name(dtype)
    name = SHORT_NAMES.get(name, name)
    if name not in DTYPES:
        raise UnknownName.of("dtype", name, DTYPES)
    return DTYPES[name]


def cast_state(
    state: Mapping[str, Any], dtype: torch.dtype | None, needs_float32: Callable[[str], bool] = lambda name: False
) -> dict[str, Any]:
    """Return ``state`` with its floating-point tensors in ``dtype``. Stored tensors are converted when they are read.

    Tied tensors stay tied, and quantized weights keep their scales. A ``dtype`` of None changes nothing.

    Args:
        needs_float32: Returns True for the name of a tensor that gets float32 instead.
    """
    if dtype is None:
        return dict(state)
    quantized = quantized_names(state)
    in_float32 = {id(value) for name, value in state.items() if needs_float32(name)}
    converted: dict[int, Any] = {}
    for name, value in state.items():
        target = torch.float32 if id(value) in in_float32 else dtype
        if not is_plain_float(value) or name in quantized or value.dtype == target or id(value) in converted:
            continue
        if isinstance(value, StoredTensor):
            converted[id(value)] = CastTensor(name, value, target)
        else:
            values = value.coalesce().values() if value.is_sparse else value
            check_overflow(name, values, values.to(target))
            converted[id(value)] = value.to(target)
    return {name: converted.get(id(value), value) for name, value in state.items()}


def is_plain_float(value: Any) -> bool:
    """Return True for a real floating-point tensor of at least 16 bits. Narrower ones are quantized."""
    return isinstance(value, StoredTensor | Tensor) and value.dtype.is_floating_point and value.dtype.itemsize > 1


def quantized_names(state: Mapping[str, Any]) -> set[str]:
    """Return the names of all tensors of quantized layers, apart from their biases."""
    weights = [name for name in state if name.split(".")[-1] == "weight" and state[name].dtype.itemsize == 1]
    # bitsandbytes can also pack 4-bit weights into a floating-point tensor.
    weights += [name.partition(QUANTIZATION_SETTINGS)[0] for name in state if QUANTIZATION_SETTINGS in name]
    layers = tuple(name.removesuffix("weight") for name in weights)
    return {name for name in state if name.startswith(layers) and name.split(".")[-1] != "bias"}


def check_overflow(name: str, exact: Tensor, rounded: Tensor) -> None:
    """Raise ConfigError if an element is finite in ``exact`` and infinite in ``rounded``."""
    if not rounded.numel() or all(map(math.isfinite, rounded.aminmax())):  # this needs no temporary tensors
        return
    overflowing = exact[exact.isfinite() & rounded.isinf()]
    if overflowing.numel():
        largest = overflowing.abs().max().item()
        dtype = dtype_name(rounded.dtype)
        remedy = "Use --dtype bfloat16" if largest <= torch.finfo(torch.bfloat16).max else "Omit --dtype"
        raise ConfigError(
            f"Cannot export {name!r} in {dtype}, because a value of magnitude {largest:g} would become infinite. "
            f"The largest {dtype} value is {torch.finfo(rounded.dtype).max:g}. {remedy}."
        )


class CastTensor(StoredTensor):
    """A stored tensor in another dtype, which is converted only for the region that is read."""

    def __init__(self, name: str, source: StoredTensor, dtype: torch.dtype) -> None:
        super().__init__(name, source.shape, dtype, source.find_slices, source.stride)
        self.source = source

    def read_into(self, out: Tensor, offsets: Sequence[int] = ()) -> Tensor:
        if not out.numel():
            return out
        target = torch.atleast_1d(out)
        row, *rest = offsets or [0] * target.dim()
        chunks = target.split(max(1, block_rows(target.shape) // CHUNKS_PER_BLOCK))
        # A mapping leaves no holes in the heap, which would add up over many tensors.
        memory = mmap.mmap(-1, chunks[0].numel() * self.source.dtype.itemsize, flags=mmap.MAP_PRIVATE)
        buffer = torch.frombuffer(memory, dtype=self.source.dtype).view(chunks[0].shape)
        for chunk in chunks:
            exact = self.source.read_into(buffer[: len(chunk)], (row, *rest))
            check_overflow(self.name, exact, chunk.copy_(exact))
            row += len(chunk)
        return out
