"""Fingerprints, which show whether tensors, nested state or batches are equal without keeping a copy of them."""

from __future__ import annotations

import copyreg
import hashlib
import io
import pickle
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from multiprocessing.sharedctypes import Synchronized
from types import MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from weft.comm.collectives import as_bytes
from weft.engine.inspection.object_parts import COLLECTIONS, PLAIN, children_of
from weft.utils.arithmetic import ceil_div
from weft.utils.digests import hex_digest
from weft.utils.run_origin import Sample

LARGE = 1 << 24  # bytes; larger tensors and arrays may fill the memory or be memory-mapped
SAMPLES = 4096  # elements
GOLDEN = 0.6180339887498949
DEPTH = 6  # the nesting limit for the containers of an example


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
            if is_freed(part):
                return tuple(part.shape), part.dtype
            dense = local_part(part.detach()).to_dense()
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

    return hex_digest(repr(summarize(value)))


def class_name(value: Any) -> str:
    """Return the name of an object's class. As the ``default`` of ``fingerprint``, it ignores the object's contents."""
    return type(value).__name__


def pickled_fingerprint(value: Any) -> str:
    """Return a fingerprint of everything that pickle would keep of ``value``."""
    return fingerprint(value, default=pickled_parts)


def pickled_parts(value: Any) -> Any:
    """Return what pickle would keep of an object. As the ``default`` of ``fingerprint``, it accepts any batch."""
    if isinstance(value, set | frozenset):
        return sorted(pickled_fingerprint(item) for item in value)
    if hasattr(value, "__qualname__"):  # a class or function
        return str(value.__qualname__)
    if isinstance(value, bytearray):
        return bytes(value)
    reduce = copyreg.dispatch_table.get(type(value))
    parts: Any = reduce(value) if reduce else value.__reduce_ex__(4)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]


def local_part(tensor: Any) -> Any:
    """Return this rank's shard of a DTensor, whose module is slow to import, or any other tensor as it is."""
    return tensor.detach().to_local() if hasattr(tensor, "placements") else tensor


def is_freed(tensor: Tensor) -> bool:
    """Return True for a view of memory that FSDP has freed. Reading it would crash the process."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_plain and torch._C._has_storage(tensor) and tensor.numel() > 0 and not tensor.untyped_storage().nbytes()


def checksum(tensor: Tensor) -> int:
    """Return a CRC of all the tensor's values."""
    if tensor.numel() <= 1:  # quantization observers resize such buffers, which a view from NumPy would prevent
        tensor = tensor.clone()
    return zlib.crc32(as_bytes(tensor.detach().to_dense().cpu().contiguous()))


def sampled(array: Any) -> Any:
    """Return an evenly strided sample of a large tensor or array. A small one is returned unchanged."""
    if array.nbytes <= LARGE:
        return array
    remaining = SAMPLES
    slices = []
    for axis, size in enumerate(array.shape):
        count = round(remaining ** (1 / (array.ndim - axis)))
        step = ceil_div(size, max(1, count))
        slices.append(slice(None, None, step))
        remaining = max(1, remaining // ceil_div(size, step))
    return array[tuple(slices)]


def short_digest(value: Any) -> str:
    """Return a fingerprint that is cheap to store. Of an unsupported object, it covers only the class."""
    return fingerprint(value, default=class_name)[:8]


def initial_fingerprints(model: nn.Module) -> dict[str, str]:
    """Return a short digest of a sample of each entry of a new model's state dict, to notice a change in its code."""
    digests = {}
    for name, value in model.state_dict().items():
        if isinstance(value, Tensor):
            if type(value) is not Tensor or value.is_meta or value.is_quantized or value.layout is not torch.strided:
                continue
            values = sampled(value).flatten()
            value = values[:: 1 + len(values) // SAMPLES]
        digests[name] = short_digest(value)
    return digests


def layers_digest(model: nn.Module) -> str:
    """Return a digest of the model's printed form, which shows settings such as a dropout rate."""
    try:
        return hex_digest(re.sub(r"0x[0-9a-f]+", "", repr(model)), 16)
    except Exception:  # a module's extra_repr need not work
        return ""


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


def is_flat(value: Any) -> bool:
    """Return True for a dict, list or set of immutable scalars."""
    if not isinstance(value, dict | list | set):
        return False
    kinds = set(map(type, value.values() if isinstance(value, dict) else value))
    return all(issubclass(kind, (*PLAIN, np.generic)) for kind in kinds)


class Contents:
    """A record of all that ``value`` contains, which shows whether it is modified in place within this process."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self.is_copy = is_flat(value)  # comparing with a copy is ten times faster
        self._record = value.copy() if self.is_copy else _ContentPickler.digest(value)

    def has_changed(self) -> bool:
        if not self.is_copy:
            return bool(_ContentPickler.digest(self.value) != self._record)
        try:
            return bool(self.value != self._record)
        except (ValueError, RuntimeError):  # an array or a tensor has replaced a scalar
            return True


class _ContentPickler(pickle.Pickler):
    """Reads nested containers at the speed of C, and runs none of their items' code. Its output cannot be loaded."""

    @classmethod
    def digest(cls, value: Any) -> int | None:
        file = io.BytesIO()
        try:
            cls(file, protocol=5).dump(value)
        except Exception:  # it is nested too deeply, or holds something that cannot be read
            return None
        return zlib.crc32(file.getbuffer())

    def reducer_override(self, value: Any) -> Any:
        if value is list:
            return NotImplemented
        parts: Any = [id(value)]
        if isinstance(value, Tensor | np.ndarray | np.generic):
            parts = [fingerprint(value, quick=True, default=id)]
        elif isinstance(value, COLLECTIONS):
            parts = value.items() if isinstance(value, dict) else value
        elif not (callable(value) or hasattr(type(value), "__len__") or isinstance(value, ModuleType)):
            parts = children_of(value).items()  # a record, unlike a model or a dataset
        return list, (), None, iter(parts)


def sample_of(example: Any) -> Sample:
    """Return a fingerprint of an example or a batch that tolerates the rounding of another processor."""
    gathered = _SampleBuilder()
    gathered.add(example, 0)
    return Sample(gathered.exact.hexdigest(), gathered.total, gathered.size)


class _SampleBuilder:
    def __init__(self) -> None:
        self.exact = hashlib.blake2b(digest_size=8)
        self.total = self.size = 0.0

    def add(self, value: Any, depth: int) -> None:
        """Add ``value`` to the fingerprint, descending into containers and objects up to ``DEPTH`` levels."""
        self.exact.update(type(value).__name__.encode() + b"\0")
        if isinstance(value, torch.Tensor):
            self._add_tensor(value.detach())
        elif isinstance(value, np.ndarray | np.generic):
            self._add_array(np.asarray(value), depth)
        elif isinstance(value, float):
            self._add_floats(np.array([value]))
        elif isinstance(value, str | bytes | int | complex | None):
            self.exact.update(repr(value).encode(errors="surrogatepass") + b"\0")
        elif depth == DEPTH:
            return
        elif isinstance(value, Mapping):
            for key in sorted(value, key=repr):
                self.add(key, depth + 1)
                self.add(value[key], depth + 1)
        elif isinstance(value, set | frozenset):
            self.exact.update(repr(sorted(map(repr, value))).encode())
        elif isinstance(value, Sequence):
            for item in value:
                self.add(item, depth + 1)
        elif hasattr(value, "__array__"):  # an image
            self._add_array(np.asarray(value), depth)
        elif hasattr(value, "__dict__"):
            self.add(vars(value), depth + 1)

    def _add_tensor(self, value: torch.Tensor) -> None:
        if value.layout != torch.strided:
            value = value.to_dense()
        value = value.cpu()
        if value.is_floating_point():
            self._add_floats(value.double().numpy())
        elif value.is_complex():
            self._add_floats(torch.view_as_real(value.resolve_conj()).double().numpy())
        else:
            self._add_array(value.numpy(), 0)

    def _add_array(self, value: np.ndarray[Any, Any], depth: int) -> None:
        if value.dtype == object:
            self.add(value.tolist(), depth + 1)
        elif value.dtype.kind in "fc":
            self._add_floats(value.view(value.real.dtype) if value.dtype.kind == "c" else value)
        else:
            self.exact.update(repr(value.shape).encode() + value.tobytes())

    def _add_floats(self, value: np.ndarray[Any, Any]) -> None:
        """Add a float array to the fingerprint as a weighted sum, which can be compared with a tolerance.

        Each position has a different weight, so that reordered elements are detected.
        """
        self.exact.update(repr(value.shape).encode())
        flat = np.nan_to_num(np.ravel(value).astype(np.float64), posinf=1e9, neginf=-1e9)
        weights = 1 + np.arange(1, len(flat) + 1) * GOLDEN % 1
        self.total += float(flat @ weights)
        self.size += float(np.abs(flat) @ weights)
