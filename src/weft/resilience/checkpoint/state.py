"""Conversion between a nested state_dict and a JSON tree with a flat dict of tensors.

Unsupported values are rejected, never pickled. A dict with plain string keys becomes a JSON object. Types that JSON
lacks become an object whose first key starts with "$": {"$tensor": name}, {"$tuple": [...]}, {"$dict": [[key, value],
...]}, {"$float": "inf"}, {"$Size": [...]}, {"$dtype": "F32"}. A tensor whose slices are in other files becomes
{"$sliced": key, "shape": ..., "dtype": ...}. A secret option within a string becomes a reference to that option.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from weft.errors import CheckpointError
from weft.resilience.checkpoint.stored_tensor import StoredTensor
from weft.resilience.checkpoint_folder import Cuts
from weft.utils.known_secrets import resolve_references, with_references

#: Tensors, shapes, dtypes, str, int, float, bool and None, nested in dicts (with str or int keys), lists and tuples.
#: This covers the state_dict() of models, optimizers and schedulers.
State: TypeAlias = Any
Json: TypeAlias = Any
Path: TypeAlias = tuple[object, ...]

#: The supported dtypes, with their safetensors names.
NAME_OF = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.complex64: "C64",
    torch.complex128: "C128",  # Weft's own name, which the safetensors package cannot read
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
}
DTYPE_OF = {name: dtype for dtype, name in NAME_OF.items()}

_MAPPINGS: dict[str, type] = {"$dict": dict, "$OrderedDict": OrderedDict, "$Counter": Counter}
_TAG_OF = {kind: tag for tag, kind in _MAPPINGS.items()}


@dataclass(frozen=True, eq=False)
class Slice:
    """A process's rectangular part of a tensor, which stands for the whole tensor in a state.

    Attributes:
        key: The tensor's name, which is the same in all processes.
        shape: The shape of the whole tensor.
        local: The part, which begins at ``offsets``. Only its dtype matters in a process that is not one of ``ranks``.
        ranks: The processes that hold the same part with the same values. Slices should share this object.
        cuts: How the part results from the whole tensor. Without them, a reader may have to search many files.
    """

    key: str
    shape: Sequence[int]
    local: Tensor
    offsets: tuple[int, ...]
    ranks: Sequence[int]
    cuts: Cuts = ()


def materialize(state: State, keep: Collection[StoredTensor] = ()) -> State:
    """Return ``state`` with each ``StoredTensor`` read into memory, except those in ``keep``. Tied ones stay tied."""
    read = cache(StoredTensor.read)
    return tree_map_only(StoredTensor, lambda stored: stored if stored in keep else read(stored), state)


def encode(part: str, state: State) -> tuple[Json, dict[str, Tensor]]:
    """Return the JSON tree of ``state`` and its tensors by name, without copying them.

    An unsupported value raises a CheckpointError that names ``part`` and the path of the value.
    """
    encoder = _Encoder(part)
    try:
        return encoder.encode(state, ()), encoder.tensors
    except RecursionError:
        raise CheckpointError(f"Cannot save {part}: its state contains itself, or is nested too deeply.") from None


def encode_meta(meta: Mapping[str, Json]) -> Json:
    tree, tensors = encode("meta", dict(meta))
    if tensors:
        raise CheckpointError(
            f"Cannot save the checkpoint's metadata: {next(iter(tensors))} is a tensor. Store tensors in the "
            "checkpoint's state instead."
        )
    return tree


def decode(node: Json, tensors: dict[str, Tensor]) -> State:
    """Rebuild a state from the output of ``encode``.

    This may replace entries of ``tensors`` to restore their strides.
    """

    def load(node: Json) -> Tensor:
        name = node["$tensor"]
        if "stride" in node and list(tensors[name].stride()) != node["stride"]:
            tensors[name] = _strided(tensors[name], node["stride"])
        return tensors[name]

    return decode_with(node, load)


def decode_with(node: Json, load: Callable[[Json], Any]) -> State:
    """Rebuild a state, with ``load(node)`` in place of each tensor's node."""
    if isinstance(node, list):
        return [decode_with(child, load) for child in node]
    if isinstance(node, str):
        return resolve_references(node)
    if not isinstance(node, dict):
        return node
    tag = next(iter(node), "")
    if not tag.startswith("$"):
        return {key: decode_with(child, load) for key, child in node.items()}
    body = node[tag]
    if tag in ("$tensor", "$sliced"):
        return load(node)
    if tag == "$tuple":
        return tuple(decode_with(child, load) for child in body)
    if tag == "$float":
        return float(body)
    if tag == "$Size":
        return torch.Size(body)
    if tag == "$dtype":
        return DTYPE_OF[body]
    if tag == "$sparse_coo":
        indices, values = materialize(decode_with(body, load))
        return torch.sparse_coo_tensor(
            indices, values, node["shape"], is_coalesced=node["coalesced"], check_invariants=False
        )
    mapping = _MAPPINGS[tag]()
    for key, child in body:
        mapping[decode_with(key, load)] = decode_with(child, load)
    if "metadata" in node:
        mapping._metadata = decode_with(node["metadata"], load)
    return mapping


def _strided(tensor: Tensor, stride: list[int]) -> Tensor:
    return torch.empty_strided(tensor.shape, stride, dtype=tensor.dtype).copy_(tensor)


class _Encoder:
    def __init__(self, part: str) -> None:
        self.tensors: dict[str, Tensor] = {}
        self._part = part
        self._name_of_view: dict[object, str] = {}

    def encode(self, value: State, path: Path) -> Json:
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, str):
            return with_references(self._text(value, path))
        if isinstance(value, int):
            return int(value)
        if isinstance(value, float):
            return float(value) if math.isfinite(value) else {"$float": repr(float(value))}
        # Match containers and tensors by exact type, because a subclass would not survive the round trip.
        kind = type(value)
        if kind is list:
            return [self.encode(child, (*path, i)) for i, child in enumerate(value)]
        if kind is tuple:
            return {"$tuple": [self.encode(child, (*path, i)) for i, child in enumerate(value)]}
        if kind is dict and all(isinstance(key, str) and not key.startswith("$") for key in value):
            return {self._text(key, path): self.encode(child, (*path, key)) for key, child in value.items()}
        if kind in _TAG_OF:
            return self._mapping(value, path)
        if kind is torch.Size:
            return {"$Size": list(value)}
        if kind is torch.dtype and value in NAME_OF:
            return {"$dtype": NAME_OF[value]}
        if kind is Slice:
            return self._slice(value, path)
        if kind in (Tensor, torch.nn.Parameter):
            return self._sparse(value, path) if value.layout is torch.sparse_coo else self._dense(value, path)
        raise self._refusal(f"a {kind.__qualname__}", path)

    def _text(self, value: str, path: Path) -> str:
        try:
            value.encode()
        except UnicodeEncodeError:
            raise self._refusal(f"text that is not valid Unicode, {value!r}", path) from None
        return str(value)

    def _mapping(self, value: Mapping[Any, State], path: Path) -> Json:
        pairs = []
        for key, child in value.items():
            if isinstance(key, bool) or not isinstance(key, str | int):
                raise self._refusal(
                    f"stored under a key of type {type(key).__qualname__}, not str or int", (*path, key)
                )
            pairs.append([self.encode(key, path), self.encode(child, (*path, key))])
        tree = {_TAG_OF[type(value)]: pairs}
        if hasattr(value, "_metadata"):  # Module.state_dict() stores module versions here, which loading needs
            tree["metadata"] = self.encode(value._metadata, (*path, "_metadata"))
        return tree

    def _slice(self, value: Slice, path: Path) -> Json:
        if value.local.dtype not in NAME_OF:
            raise self._refusal(f"a {value.local.dtype} tensor", path)
        return {"$sliced": value.key, "shape": list(value.shape), "dtype": NAME_OF[value.local.dtype]}

    def _dense(self, value: Tensor, path: Path) -> Json:
        if value.layout is not torch.strided or value.is_meta or value.dtype not in NAME_OF:
            raise self._refusal(f"a {value.dtype} tensor ({value.layout}, device {value.device})", path)
        view = (
            value.device,
            value.data_ptr(),
            value.dtype,
            value.shape,
            value.stride(),
            value.is_conj(),
            value.is_neg(),
        )
        # Identical views of the same memory (tied weights) are stored once and load as one tensor.
        name = self._name_of_view.get(view) if value.numel() else None
        if name is None:
            name = self._name_of_view[view] = self._new_name(path)
            self.tensors[name] = value
        node: Json = {"$tensor": name}
        # Keep memory formats such as channels_last, because kernels and their rounding depend on them.
        if not value.is_contiguous() and torch.empty_like(value, device="meta").stride() == value.stride():
            node["stride"] = list(value.stride())
        return node

    def _sparse(self, value: Tensor, path: Path) -> Json:
        # .indices() and .values() raise an error on an uncoalesced tensor.
        body = [self._dense(value._indices(), (*path, "indices")), self._dense(value._values(), (*path, "values"))]
        return {"$sparse_coo": body, "shape": list(value.shape), "coalesced": value.is_coalesced()}

    def _new_name(self, path: Path) -> str:
        name = _dotted(path)
        n = 1
        # {"a.b": x, "a": {"b": y}} would collide, and safetensors reserves "__metadata__".
        while name in self.tensors or name == "__metadata__":
            n += 1
            name = f"{_dotted(path)}~{n}"
        return name

    def _refusal(self, what: str, path: Path) -> CheckpointError:
        return CheckpointError(
            f"Cannot save {self._part}: {_dotted(path)} is {what}. A checkpoint supports tensors, numbers, strings, "
            "None, and dicts, lists and tuples of them. Remove the value from the state, or convert it (a NumPy "
            "array: torch.from_numpy(x); a NumPy number: x.item(); a set: sorted(x))."
        )


def _dotted(path: Path) -> str:
    return ".".join(str(key) for key in path) or "state"
