"""Exchange of a state_dict between ranks, using the checkpoint encoding."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, cast

import msgspec
import safetensors.torch
import torch
from torch import Tensor

from weft.comm.collectives import as_bytes, byte_view
from weft.comm.link import Link, all_gather_object
from weft.errors import CheckpointError, DamagedCheckpoint
from weft.resilience.checkpoint.state import decode, encode
from weft.utils.dtype_names import dtype_name


def to_safetensors(tensors: Mapping[str, Tensor]) -> bytes:
    """Serialize the tensors of an encoded state for a message."""
    for name, tensor in tensors.items():
        if tensor.dtype == torch.complex128:
            raise CheckpointError(f"Cannot send the state {name}, which is complex128. Store torch.view_as_real of it.")
    return safetensors.torch.save({name: t.detach().cpu().contiguous().clone() for name, t in tensors.items()})


def all_gather_state(link: Link, state: Any) -> list[Any]:
    """Return every rank's small ``state``, in rank order. Unlike with ``all_gather_object``, it may contain tensors."""
    tree, tensors = encode("the state of the dataset", state)
    gathered = all_gather_object(link, [tree, base64.b64encode(to_safetensors(tensors)).decode()])
    return [decode(tree, safetensors.torch.load(base64.b64decode(text))) for tree, text in gathered]


def broadcast_state(link: Link, root: int, state: dict[str, Any] | None) -> dict[str, Any]:
    """Broadcast a state dict from rank ``root``. All ranks must call this together.

    A rank that passes ``state=None`` gets the root's state, and any other rank gets its own ``state`` back. Nothing is
    unpickled. A receiving rank raises DamagedCheckpoint if the checksum does not match.
    """
    tree, tensors = encode("the state for another worker", state) if link.rank == root else (None, {})
    flat = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    kinds = {name: (dtype_name(t.dtype), list(t.shape)) for name, t in flat.items()}
    tree, kinds, sent = all_gather_object(link, [tree, kinds, checksum([tree, kinds], flat)])[root]
    if link.rank != root:
        flat = {name: torch.empty(shape, dtype=getattr(torch, dtype)) for name, (dtype, shape) in kinds.items()}
    link.broadcast([byte_view(tensor) for tensor in flat.values()], root)
    if state is not None:
        return state
    if (actual := checksum([tree, kinds], flat)) != sent:
        raise DamagedCheckpoint(
            f"The state that this peer received is damaged: its checksum is {actual:08x}, but was {sent:08x} when it "
            "was sent. Join again. If that fails too, check this machine's memory and network."
        )
    return cast(dict[str, Any], decode(tree, flat))


def checksum(description: object, tensors: Mapping[str, Tensor]) -> int:
    crc = zlib.crc32(msgspec.json.encode(description))
    for tensor in tensors.values():
        crc = zlib.crc32(as_bytes(tensor), crc)
    return crc
