"""Helpers with which code for floating-point tensors also handles complex ones, as pairs of real numbers."""

from __future__ import annotations

import torch
from torch import Tensor


def is_continuous(dtype: torch.dtype) -> bool:
    """Return True for a floating-point or complex dtype, whose values can be averaged."""
    return dtype.is_floating_point or dtype.is_complex


def as_real(tensor: Tensor) -> Tensor:
    """Return a complex tensor with a last dimension for its real and imaginary parts, and any other one as it is."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def double_of(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of double precision for ``dtype``. ``Tensor.double`` would discard an imaginary part."""
    return torch.complex128 if dtype.is_complex else torch.float64
