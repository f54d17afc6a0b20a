"""Writers of safetensors and torch files that hold a part of one tensor in memory at a time."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from weft.errors import ConfigError
from weft.resilience.checkpoint import StoredTensor, materialize
from weft.resilience.checkpoint.parts import bytes_of, in_file_order


def check_dense(state: Mapping[str, Any]) -> None:
    for name, value in state.items():
        if not isinstance(value, StoredTensor):
            raise ConfigError(f"safetensors supports only dense tensors, and {name} is not one. Use --to torch.")


def write_safetensors(
    path: Path,
    tensors: Mapping[str, Any],
    metadata: Mapping[str, str],
    read: Callable[[str], Tensor] | None = None,
) -> None:
    """Write tensors or stored tensors. With ``read``, only their shapes and dtypes are used."""
    for name, tensor in tensors.items():
        if tensor.dtype == torch.complex128:
            raise ConfigError(f"safetensors does not support complex128, which is the dtype of {name}. Use --to torch.")
    header, ordered = in_file_order(tensors, dict(metadata))
    with path.open("wb") as file:
        file.write(header)
        for name, tensor in ordered.items():
            value = read(name) if read else tensor
            file.writelines(map(bytes_of, [value] if isinstance(value, Tensor) else value.blocks()))


def write_torch(path: Path, state: Mapping[str, Any]) -> None:
    """Write a state dict of stored tensors with ``torch.save``.

    ``torch.save`` needs all tensors at once, so each is mapped from a temporary file, whose pages the kernel can evict.
    """
    distinct = {id(value): value for value in state.values()}  # tied tensors stay tied
    mapped = {key: file_backed(value, path.parent) for key, value in distinct.items()}
    torch.save({name: mapped[id(value)] for name, value in state.items()}, path)


def file_backed(value: Any, folder: Path) -> Any:
    """Load a stored value. A tensor is backed by an unlinked file in ``folder``."""
    if not isinstance(value, StoredTensor) or not value.nbytes:
        return materialize(value)
    with tempfile.NamedTemporaryFile(dir=folder) as file:
        file.writelines(map(bytes_of, value.blocks()))  # unlike a write to the mapping, this reports a full disk
        file.flush()
        flat = torch.from_file(file.name, shared=True, size=value.shape.numel(), dtype=value.dtype)
    if value.stride is None:
        return flat.view(value.shape)
    return value.read_into(flat.as_strided(value.shape, value.stride))
