"""Digests of the attributes of a task, a model and a custom pattern, which another process can compare with its own.

Unlike a snapshot, a digest reads only a sample of a tensor or a long container, and calls no ``state_dict``. So it is
cheap, and needs no collective under a split model.
"""

from __future__ import annotations

import zlib
from collections.abc import Container, Iterable, Iterator, Mapping
from enum import Enum
from itertools import chain, islice
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Sampler

from weft.engine.inspection.fingerprints import SAMPLES, checksum, is_flat, is_freed, sampled, short_digest
from weft.engine.inspection.object_parts import COLLECTIONS, PLAIN, children_of, has_state_dict
from weft.engine.inspection.rng_state import GENERATORS, generator_state
from weft.engine.inspection.traversal import MAX_ITEMS, Limits, Node, Traversal, is_opaque

LIMITS = Limits(depth=24, objects=20_000)
SAMPLED_ITEMS = 64  # of a container that holds tensors or other objects
UNKNOWN = "?"  # the digest of a value that was not read
#: Every module has these attributes. They include ``training``, which each evaluation switches.
MODULE_INTERNALS = frozenset(vars(nn.Module()))
#: The roots of the task and the pattern. Unlike most modules, they are instances of the user's own classes.
ROOTS_WITH_CLASS_STATE = ("self", "pattern")


class Digests:
    """The digests of everything that ``roots`` hold now, except for the model's state dict.

    Args:
        skipped: Objects that are not read.
        ignored: Paths that are not read.

    Attributes:
        by_path: The digest of each value. That of a sharded tensor ends with "@" and its layout.
        mutable: The path of each value that can change in place, by its keys. A holder precedes what it holds.
        stateful: The objects below the roots that have a ``state_dict``, by path.
        versions: The number of writes to each tensor whose digest covers only a sample, by path.
    """

    def __init__(
        self, roots: Mapping[str, Any], model: nn.Module, skipped: Iterable[Any], ignored: Container[str]
    ) -> None:
        params = dict(model.named_parameters(prefix="model"))
        self.by_path = {f"{name}.requires_grad": str(p.requires_grad) for name, p in params.items()}
        self.mutable: dict[tuple[Any, ...], str] = {}
        self.stateful: dict[str, Any] = {}
        self.versions: dict[str, int] = {}
        self._names = {id(p): name for name, p in params.items()}

        traversal = Traversal(roots, LIMITS)
        traversal.seen.update((id(each), each) for each in (*roots.values(), *params.values(), *skipped))
        for node in traversal:
            path = f"{self.mutable[node.keys[:-1]]}.{self._label(node.keys[-1])}" if node.depth else node.keys[0]
            if path in ignored:
                continue
            if type(node.value) in PLAIN:
                self.by_path[path] = digest_of_plain(node.value)
                continue
            try:
                self.by_path[path] = self._visit(traversal, node)
            except Exception:  # third-party objects may raise when they are inspected
                self.by_path[path] = UNKNOWN
            is_constant = type(node.value) is tuple and not traversal.has_seen(node)  # such as a kernel size
            if self.by_path[path] != UNKNOWN and not is_constant:
                self.mutable[node.keys] = path
                if isinstance(node.value, Tensor) and node.value.numel() > SAMPLES and not node.value.is_inference():
                    self.versions[path] = node.value._version
                if node.depth and has_state_dict(type(node.value)):
                    self.stateful[path] = node.value

    def _label(self, key: Any) -> str:
        """Return a name for a key that is the same in every process. A key may be a parameter or its ID."""
        if type(key) is tuple:
            return ",".join(map(self._label, key))
        name = self._names.get(key if type(key) is int else id(key))
        return name or (str(key) if type(key) in PLAIN else type(key).__name__)

    def _visit(self, traversal: Traversal, node: Node) -> str:
        """Return the digest of a value without its parts, and add those to the traversal."""
        value = node.value
        if node.depth and (traversal.has_seen(node) or traversal.exceeds_limits(node)):
            return UNKNOWN
        if isinstance(value, Tensor):
            # A module computes such a tensor again in each forward pass, as it does a pruned weight.
            is_derived = value.grad_fn is not None and isinstance(node.holder, nn.Module)
            return UNKNOWN if is_derived or is_freed(value) else digest_of_tensor(value)
        if isinstance(value, np.ndarray):
            values = sampled(value).ravel()
            return short_digest([value.shape, values[:: 1 + len(values) // SAMPLES]])
        if isinstance(value, (*PLAIN, np.generic, Enum)):
            return digest_of_plain(value)
        if isinstance(value, GENERATORS):
            return short_digest(generator_state(value))
        if isinstance(value, COLLECTIONS):
            return self._visit_container(traversal, node)
        if node.depth and (is_opaque(value) or isinstance(value, Sampler)):  # `next_examples` checks samplers
            return UNKNOWN
        parts = attributes_of(value, is_root=not node.depth)
        if not node.depth and node.keys[0] in ROOTS_WITH_CLASS_STATE:
            parts = chain(parts, class_attributes_of(value).items())
        traversal.expand(node, ((value, key, part) for key, part in parts))
        return "object"

    def _visit_container(self, traversal: Traversal, node: Node) -> str:
        """Like ``_visit``. The result ignores the container's type, which ``load_state_dict`` need not preserve."""
        value = node.value
        if isinstance(value, set | frozenset):
            return digest_of_plain(sorted(map(self._label, value)) if len(value) <= MAX_ITEMS else len(value))
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        items = list(islice(pairs, 0, None, 1 + len(value) // MAX_ITEMS))
        if isinstance(value, dict):
            items.sort(key=lambda item: self._label(item[0]))
        parts = [part for _, part in items]
        if is_flat(parts):
            return digest_of_plain([len(value), *map(as_python, parts)])
        traversal.expand(node, ((value, *item) for item in items[:: 1 + len(items) // SAMPLED_ITEMS]))
        return f"{len(value)} items"


def attributes_of(value: Any, is_root: bool) -> Iterator[tuple[Any, Any]]:
    """Yield the attributes that may hold state. The modules of the trained model are roots."""
    if isinstance(value, Optimizer):
        yield "state", [value.state.get(p, {}) for group in value.param_groups for p in group["params"]]
    if not isinstance(value, nn.Module):
        yield from (item for item in children_of(value).items() if not str(item[0]).startswith("_weft"))
        return
    for name, part in vars(value).items():
        if name not in MODULE_INTERNALS and not name.startswith("_weft"):
            yield name, part
    for name, buffer in value._buffers.items():
        if not is_root or name in value._non_persistent_buffers_set:
            yield name, buffer
    if is_root:  # the class shows if a layer has been replaced
        yield from ((name, type(module).__name__) for name, module in value._modules.items())
    else:
        yield from value._parameters.items()
        yield from value._modules.items()


def class_attributes_of(value: Any) -> dict[str, Any]:
    """Return the data that ``value`` gets from the user's classes, without methods and properties."""
    members: dict[str, Any] = {}
    for cls in reversed(type(value).__mro__):
        if cls.__module__.partition(".")[0] not in ("weft", "torch"):
            members |= vars(cls)
    return {
        name: member
        for name, member in members.items()
        if name not in vars(value) and not name.startswith("__") and not hasattr(type(member), "__get__")
    }


def as_python(value: Any) -> Any:
    return value.item() if isinstance(value, np.generic) else value


def digest_of_plain(value: Any) -> str:
    return f"{zlib.crc32(repr(as_python(value)).encode()):x}"


def digest_of_tensor(tensor: Any) -> str:
    local = tensor.detach()
    layout = ""
    if hasattr(tensor, "placements"):  # a DTensor, whose module is slow to import
        local = local.to_local()
        layout = f"@{digest_of_plain([tensor.placements, tuple(local.shape)])}"
    values = sampled(local).flatten()
    return digest_of_plain([tuple(tensor.shape), checksum(values[:: 1 + len(values) // SAMPLES].clone())]) + layout


def is_structure(digest: str) -> bool:
    """Return True for the digest of an object or a container whose parts have their own digests."""
    return digest == "object" or digest.endswith(" items")


def layout_of(digest: str) -> str:
    return digest.partition("@")[2]


def enclosing_paths(path: str) -> Iterator[str]:
    """Yield "a.b.c", "a.b" and "a" for "a.b.c"."""
    while path:
        yield path
        path = path.rpartition(".")[0]
