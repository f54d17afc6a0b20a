"""Sums of float16 tensors, which exceed that dtype's limit of 65504 long before their mean does."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor


def sum_dtype(tensor: Tensor) -> torch.dtype:
    """Return the dtype in which to add up tensors like ``tensor``. bfloat16 already has the range of float32."""
    return torch.float32 if tensor.dtype == torch.float16 else tensor.dtype


@contextmanager
def widened(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield ``tensors`` with float32 copies in place of the float16 ones, and write the copies back afterward."""
    wide = [tensor.to(sum_dtype(tensor)) for tensor in tensors]
    yield wide
    for tensor, result in zip(tensors, wide, strict=True):
        if result is not tensor:
            tensor.copy_(result)
