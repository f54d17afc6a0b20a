"""The traversal that finds state in the user's objects: tasks, models, datasets, samplers and script variables."""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset

from weft.engine.inspection.object_parts import COLLECTIONS, PLAIN, children_of, has_state_dict, is_inspectable
from weft.engine.inspection.rng_state import GENERATORS

Child = tuple[Any, Any, Any]  # holder, key, value

#: The types whose instances are single values, and are not searched.
ATOMS = (*PLAIN, Tensor, np.ndarray, np.generic)
#: The only standard-library types that can hold a task's state.
SEARCHED_TYPES = (*COLLECTIONS, *GENERATORS, defaultdict, partial, FunctionType, MethodType, SimpleNamespace)
MAX_ITEMS = 1000  # a longer container usually holds data instead of state


class Limits(NamedTuple):
    """The extent of a traversal. A value that exceeds a limit is still visited, but its children are not."""

    depth: float = inf  # levels below a root
    items: float = inf  # in one container
    objects: float = inf  # expanded in total


# These limits decide which paths a checkpoint holds, which generators are seeded and what sites compare. Changing one
# breaks compatibility with earlier releases.
ATTRIBUTE_LIMITS = Limits(depth=61, items=100_000, objects=100_000)
DATASET_LIMITS = Limits(items=32)
SCRIPT_LIMITS = Limits(depth=4, items=MAX_ITEMS)
ENCODING_LIMITS = Limits(depth=3)


class Node(NamedTuple):
    """A value and the way to it. ``keys`` starts with the name of a root, and ends with the key in ``holder``."""

    holder: Any
    keys: tuple[Any, ...]
    value: Any

    @property
    def depth(self) -> int:
        return len(self.keys) - 1

    @property
    def path(self) -> str:
        return path_of(self.keys)

    @property
    def is_global(self) -> bool:
        return isinstance(self.holder, dict) and "__builtins__" in self.holder


class Traversal:
    """An iterator over ``roots``, and over the children of each node that the caller enters during the iteration.

    An object is entered only once, which ends cycles. Other references to it are still visited.

    Args:
        roots: The values to start from, by name.
        depth_first: Visit a node's children before its siblings. The order decides which path owns a shared object.
        identity: Returns equal results for nodes that count as the same object.
    """

    def __init__(
        self,
        roots: Mapping[Any, Any],
        limits: Limits,
        *,
        depth_first: bool = False,
        identity: Callable[[Node], Hashable] = lambda node: id(node.value),
    ) -> None:
        self.limits = limits
        self.depth_first = depth_first
        self.identity = identity
        self.seen: dict[Hashable, Any] = {}  # keeps the objects alive, so that their IDs are not reused
        self._pending = deque(Node(roots, (name,), value) for name, value in roots.items())

    def __iter__(self) -> Iterator[Node]:
        while self._pending:
            yield self._pending.popleft()

    def has_seen(self, node: Node) -> bool:
        return self.identity(node) in self.seen

    def exceeds_limits(self, node: Node) -> bool:
        if node.depth >= self.limits.depth or len(self.seen) > self.limits.objects:
            return True
        return isinstance(node.value, COLLECTIONS) and len(node.value) > self.limits.items

    def enter(self, node: Node, children: Iterable[Child]) -> None:
        """Visit ``children`` later, unless the node's object was seen before or exceeds a limit.

        Whatever raises an error when it is read is left out.
        """
        with suppress(Exception):
            if not self.has_seen(node) and not self.exceeds_limits(node):
                self.expand(node, (child for child in children if is_inspectable(child[2])))

    def expand(self, node: Node, children: Iterable[Child] = ()) -> None:
        """Mark the node's object as seen and visit ``children`` later, without the checks of ``enter``."""
        self.seen[self.identity(node)] = node.value
        nodes = [Node(holder, (*node.keys, key), value) for holder, key, value in children]
        if self.depth_first:
            self._pending.extendleft(reversed(nodes))
        else:
            self._pending.extend(nodes)


def children(holder: Any, parts: Callable[[Any], Mapping[Any, Any]] = children_of) -> Iterator[Child]:
    """Yield the children of ``holder``. They are not read unless the traversal enters it."""
    for key, value in parts(holder).items():
        yield holder, key, value


def path_of(keys: tuple[Any, ...]) -> str:
    return ".".join([f"{key}" if isinstance(key, PLAIN) else "..." for key in keys])


def is_opaque(value: Any) -> bool:
    """Return True for classes, datasets, and internal objects of Python, torch or Weft."""
    if isinstance(value, type | Dataset):
        return True
    definition = value if isinstance(value, FunctionType) else type(value)
    module = definition.__module__ or ""
    if module.startswith("weft."):
        return not module.startswith("weft.tasks.")
    if module.startswith("torch."):
        return not (isinstance(value, GENERATORS) or has_state_dict(value))
    return not isinstance(value, SEARCHED_TYPES) and module.partition(".")[0] in sys.stdlib_module_names
