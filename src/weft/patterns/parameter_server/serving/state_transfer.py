"""Serialization of a shard's state, for new replicas and for checkpoints."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, cast

import msgspec
import numpy as np
import torch

from weft.errors import CommError, WeftError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.tensor_layout import bytes_of, tensor_view
from weft.resilience.checkpoint import state as tree
from weft.utils.dtype_names import dtype_name


def encode_state(
    epoch: int, shard: int, version: int, state: dict[str, Any], copies: bool = True
) -> tuple[m.State, list[memoryview]]:
    """Encode a shard's state as a message and a payload, which holds its tensors or ``copies`` of them."""
    encoded, tensors = tree.encode("server", state)
    tensors = dict(sorted(tensors.items(), key=lambda item: -item[1].itemsize))  # so that each is aligned
    described = [(name, list(t.shape), dtype_name(t.dtype)) for name, t in tensors.items()]
    message = m.State(epoch, shard, version, msgspec.json.encode(encoded), described)
    return message, [bytes_of(t.detach().clone() if copies else t.detach()) for t in tensors.values()]


def decode_state(peer: int, message: m.State, payload: Sequence[memoryview], copies: bool = True) -> dict[str, Any]:
    """Decode the state that server ``peer`` sent. Raise CommError if it is invalid."""
    data = np.frombuffer(payload[0], np.uint8) if payload else np.empty(0, np.uint8)
    offset = 0
    tensors = {}
    try:
        for name, shape, dtype in message.tensors:
            tensor = tensor_view(data, offset, math.prod(shape), dtype_named(dtype)).view(shape)
            tensors[name] = tensor.clone() if copies else tensor
            offset += tensor.nbytes
        return cast(dict[str, Any], tree.decode(msgspec.json.decode(message.tree), tensors))
    except (ValueError, TypeError, KeyError, RuntimeError, msgspec.MsgspecError, WeftError) as error:
        raise CommError(f"Server {peer} sent training state that cannot be decoded: {error}", (peer,)) from error


def dtype_named(name: str) -> torch.dtype:
    """Return the dtype for a name such as ``float32``. Raise CommError if the name is unknown."""
    kind = getattr(torch, name, None)
    if not isinstance(kind, torch.dtype):
        raise CommError(f"Received a tensor with the unknown dtype {name!r}.")
    return kind
