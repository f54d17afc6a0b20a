"""Comparison of the final parameters of two runs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from weft.comm.complex_values import double_of
from weft.errors import ConfigError
from weft.resilience.checkpoint.same_model import QUANTIZATION_SETTINGS, describe_differences
from weft.resilience.checkpoint.stored_tensor import StoredTensor, block_rows

BLOCK_ELEMENTS = 1 << 20


@dataclass(frozen=True)
class Difference:
    """The largest elementwise difference between two sets of parameters.

    Attributes:
        max_abs: The absolute difference.
        name: The tensor in which it occurs, or "" if all tensors are equal.
        relative_to_norm: ``max_abs`` divided by the global L2 norm of the first set.
    """

    max_abs: float
    name: str
    relative_to_norm: float


def largest_difference(a: Mapping[str, Tensor | StoredTensor], b: Mapping[str, Tensor | StoredTensor]) -> Difference:
    """Compare two runs' parameters by name, in float64.

    Elements that are equal, or both NaN, differ by 0. If only one is NaN or infinite, the difference is infinite.
    Different names or shapes raise ConfigError, but dtypes may differ.
    """
    if differs := describe_differences(a, b, "the first run", "the second"):
        raise ConfigError(
            f"The runs have different parameters: {differs}. Compare two runs with the same task and options."
        )
    largest = 0.0
    largest_name = ""
    squares = 0.0
    names = [name for name in a if QUANTIZATION_SETTINGS not in name]
    blocks = ((name, x, y) for name in names for x, y in zip(_blocks(a[name]), _blocks(b[name]), strict=True))
    for name, x, y in blocks:
        squares += float(torch.linalg.vector_norm(x)) ** 2
        gap = (x - y).abs().nan_to_num(nan=math.inf, posinf=math.inf)
        gap[(x == y) | (x.isnan() & y.isnan())] = 0.0
        if gap.numel() and float(gap.max()) > largest:
            largest = float(gap.max())
            largest_name = name
    norm = math.sqrt(squares)
    if largest == 0.0:
        return Difference(0.0, "", 0.0)
    return Difference(largest, largest_name, largest / norm if 0.0 < norm < math.inf else math.inf)


def _blocks(tensor: Tensor | StoredTensor) -> Iterator[Tensor]:
    """Yield the elements in double precision, a block at a time."""
    if isinstance(tensor, StoredTensor):
        parts: Iterable[Tensor] = tensor.blocks()
    else:
        parts = torch.atleast_1d(tensor.detach()).split(block_rows(tensor.shape))
    for block in (block for part in parts for block in part.reshape(-1).split(BLOCK_ELEMENTS)):
        yield block.cpu().to(double_of(block.dtype))
