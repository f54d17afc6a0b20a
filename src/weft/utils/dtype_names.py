"""The names of dtypes in messages and files."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


def dtype_name(dtype: str | torch.dtype) -> str:
    """Return the attribute of ``torch`` that names ``dtype``, such as "float32"."""
    return str(dtype).removeprefix("torch.")
