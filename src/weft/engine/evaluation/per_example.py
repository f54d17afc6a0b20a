"""Converts, serializes and concatenates the values of ``weft.PerExample``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import register_pytree_node

from weft.data.partition import Indices
from weft.errors import TaskError
from weft.task import PerExample

MAX_COLLECTED_BYTES = 512 << 20  # serialized, for all validation sets together
TENSOR_CODE = 1  # the MessagePack extension type of a tensor

# A pipeline must find the tensors in the result of ``Task.evaluate``, to send them to the last stage.
register_pytree_node(PerExample, lambda each: ([each.values], None), lambda values, _: PerExample(*values))


def to_plain(value: Any, subject: str) -> Any:
    """Return a copy of ``value`` that consists of CPU tensors, lists, dicts and scalars.

    Args:
        subject: Describes the ``PerExample`` in error messages, here and in the other functions.
    """
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        value = torch.from_numpy(value.copy())
    elif isinstance(value, np.ndarray | np.generic):
        value = value.tolist()

    if isinstance(value, Tensor):
        if hasattr(value, "full_tensor"):  # split by tensor parallelism
            value = value.full_tensor()
        is_half = value.dtype in (torch.float16, torch.bfloat16)  # NumPy cannot read bfloat16
        return value.detach().to("cpu", torch.float32 if is_half else value.dtype, copy=True).to_dense()
    if isinstance(value, Mapping):
        return {_plain_key(key): to_plain(item, subject) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_plain(item, subject) for item in value]
    if value is None or isinstance(value, str | bytes | int | float):
        return value
    raise TaskError(
        f"{subject} contains a value of type {type(value).__name__}, which cannot be sent to other workers. Use "
        "tensors, arrays, numbers, strings, and lists or dicts of them."
    )


def _plain_key(key: Any) -> Any:
    return key.item() if isinstance(key, np.generic | Tensor) else key


def check_length(values: Any, num_examples: int, subject: str) -> None:
    if isinstance(values, dict):
        for key, column in values.items():
            check_length(column, num_examples, f"{subject}, column {key!r},")
        return
    if isinstance(values, Tensor) and values.dim() == 0 and num_examples == 1:
        values.unsqueeze_(0)  # squeeze() has removed the batch dimension too
    has_entries = isinstance(values, list) or (isinstance(values, Tensor) and values.dim() > 0)
    if not has_entries or len(values) != num_examples:
        found = f"has length {len(values)}" if has_entries else "is a single value"
        raise TaskError(
            f"{subject} {found} for a batch of {num_examples}, so it cannot be put in the dataset's order. Give it one "
            "row or list item per example. For a varying number of tokens or boxes, use a list of one tensor each."
        )


def check_size(nbytes: float, task_name: str) -> None:
    if nbytes > MAX_COLLECTED_BYTES:
        raise TaskError(
            f"The weft.PerExample values of {task_name}.evaluate need about {nbytes / 2**20:,.0f} MiB. The limit is "
            f"{MAX_COLLECTED_BYTES >> 20} MiB, because every worker holds all of them. Return less for each example "
            "(a class instead of all logits), return sums such as a confusion matrix, or use fewer validation examples."
        )


def pack_batch(indices: Indices, values: Any) -> bytes:
    """Serialize the plain ``values`` of the examples at ``indices``."""
    return msgspec.msgpack.encode([indices.tolist(), values], enc_hook=_encode_tensor)


def in_dataset_order(batches: Sequence[bytes], subject: str) -> Any:
    """Concatenate the results of ``pack_batch``, sorted by the examples' indices."""
    decoded = [msgspec.msgpack.decode(batch, ext_hook=_decode_tensor) for batch in batches]
    if not decoded:
        return []
    order = np.concatenate([indices for indices, _ in decoded]).argsort()
    return _concatenate([values for _, values in decoded], order, subject)


def _concatenate(batches: Sequence[Any], order: Indices, subject: str) -> Any:
    first, *others = dict.fromkeys(map(_describe, batches))
    if others:
        raise TaskError(
            f"{subject} is {first} for one batch and {others[0]} for another, so they cannot be concatenated. Return "
            "the same structure for every batch."
        )
    if isinstance(batches[0], dict):
        return {key: _concatenate([batch[key] for batch in batches], order, subject) for key in batches[0]}
    if isinstance(batches[0], Tensor) and len({batch.shape[1:] for batch in batches}) == 1:
        return torch.cat(list(batches))[torch.from_numpy(order)]
    items = [item for batch in batches for item in batch]
    return [items[position] for position in order]


def _describe(values: Any) -> str:
    if isinstance(values, dict):
        return f"a dict with the keys {sorted(values, key=str)}"
    return f"a tensor with {values.dim()} dimension(s)" if isinstance(values, Tensor) else "a list"


def _encode_tensor(tensor: Tensor) -> msgspec.msgpack.Ext:
    array = tensor.numpy(force=True)
    return msgspec.msgpack.Ext(TENSOR_CODE, msgspec.msgpack.encode([array.dtype.str, array.shape, array.tobytes()]))


def _decode_tensor(code: int, encoded: memoryview) -> Tensor:
    dtype, shape, data = msgspec.msgpack.decode(encoded)
    return torch.from_numpy(np.frombuffer(data, dtype).reshape(shape).copy())
