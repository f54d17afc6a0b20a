"""Fingerprints, which show whether tensors, nested state or batches are equal without keeping a copy of them."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Mapping
from multiprocessing.sharedctypes import Synchronized
from types import MethodType
from typing import Any

import numpy as np
from torch import Tensor

from weft.comm.collectives import as_bytes
from weft.engine.training.object_parts import COLLECTIONS, PLAIN

LARGE = 1 << 24  # bytes; larger tensors and arrays may fill the memory or be memory-mapped
SAMPLES = 4096  # elements


def fingerprint(value: Any, *, quick: bool = False, default: Callable[[Any], Any] | None = None) -> str:
    """Return a digest of tensors, arrays and plain values, which may be nested in mappings, lists and tuples.

    The digest covers shapes, dtypes, bits and the order of items. It does not depend on the process, the device or the
    memory layout. It detects accidents, and is not secure against an adversary.

    Args:
        quick: Read only a sample of a large tensor or array, and add a large tensor's version counter. The result is
            then comparable only within one process.
        default: Converts any other object to a supported value, as in ``json.dumps``.

    Raises:
        TypeError: If ``value`` contains another object, and there is no ``default``.
    """

    def summarize(part: Any) -> Any:
        if isinstance(part, Tensor):
            dense = part.detach().to_dense()
            is_sampled = quick and dense.nbytes > LARGE
            version = part._version if is_sampled and not part.is_inference() else 0
            return tuple(part.shape), part.dtype, version, checksum(sampled(dense) if quick else dense)
        if isinstance(part, np.ndarray | np.generic):
            array = sampled(part) if quick else part
            if part.dtype.hasobject:
                return summarize(array.tolist())
            return part.shape, part.dtype.str, zlib.crc32(array.tobytes())
        if isinstance(part, (*PLAIN, bytes)):
            return part
        if isinstance(part, Mapping):
            return "mapping", summarize(list(part.items()))
        if isinstance(part, list | tuple):
            return list(map(summarize, part))
        if default is None:
            raise TypeError(f"Cannot fingerprint an instance of {type(part).__name__}.")
        return summarize(default(part))

    return hashlib.sha256(repr(summarize(value)).encode()).hexdigest()


def checksum(tensor: Tensor) -> int:
    """Return a CRC of all the tensor's values."""
    return zlib.crc32(as_bytes(tensor.detach().to_dense().cpu().contiguous()))


def sampled(array: Any) -> Any:
    """Return an evenly strided sample of a large tensor or array. A small one is returned unchanged."""
    if array.nbytes <= LARGE:
        return array
    remaining = SAMPLES
    slices = []
    for axis, size in enumerate(array.shape):
        count = round(remaining ** (1 / (array.ndim - axis)))
        step = -(-size // max(1, count))
        slices.append(slice(None, None, step))
        remaining = max(1, remaining // -(-size // step))
    return array[tuple(slices)]


def shallow_fingerprint(value: Any) -> Any:
    """Return a summary that differs if ``value`` was replaced, or if it or a sample of its items was modified.

    This is fast enough for every step. It contains object IDs, so the caller must keep ``value`` alive.
    """
    if isinstance(value, PLAIN):
        return value if value == value else "nan"
    if isinstance(value, MethodType):
        return value.__func__
    detail: Any = None
    if isinstance(value, Tensor) and not value.is_inference():
        detail = value._version
    elif isinstance(value, np.ndarray) and value.flags.writeable:
        detail = value.flat[:: 1 + value.size // 1000].tobytes()
    elif isinstance(value, Synchronized):
        detail = value.value
    elif isinstance(value, list):
        detail = len(value), list(map(id, value[:: 1 + len(value) // 32]))
    elif isinstance(value, COLLECTIONS):
        detail = len(value)
    return id(value), detail
