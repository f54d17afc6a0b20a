"""The memory layout of parameters, such as ``channels_last`` or a transposed weight.

Flat buffers, codecs and messages hold elements in row-major order, so results never depend on a layout. A parameter
keeps its own strides, and its gradient and optimizer state must have the same ones. Fused optimizers pair elements by
their position in memory, so with other strides they raise an error on GPUs and are silently wrong on CPUs.
"""

from __future__ import annotations

import torch
from torch import Tensor


def in_layout_of(tensor: Tensor, param: Tensor) -> Tensor:
    """Return ``tensor`` with the memory layout of ``param``, which has the same shape. Copy it only if necessary."""
    if tensor.is_sparse or tensor.stride() == param.stride():
        return tensor
    if tensor.is_contiguous() and param.is_contiguous():  # the stride of a dimension of size 1 does not matter
        return tensor
    if hasattr(tensor, "to_local"):  # a DTensor, whose strides say nothing about its shard
        return tensor
    layout = torch.empty_strided(param.shape, param.stride(), device="meta")  # ``param`` may be a DTensor
    return torch.empty_like(layout, dtype=tensor.dtype, device=tensor.device).copy_(tensor)
