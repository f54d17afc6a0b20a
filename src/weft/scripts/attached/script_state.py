"""Finds and restores the state that a script keeps in its samplers, random generators and variables."""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from weft.engine.inspection.object_parts import COLLECTIONS, SEQUENCES, assign, children_of, refill, set_child
from weft.engine.inspection.rng_state import GENERATORS, generator_state, set_generator_state
from weft.engine.inspection.traversal import ATOMS, SCRIPT_LIMITS, Node, Traversal, children
from weft.scripts.hints import is_script_file

Keys = tuple[Any, ...]  # the attribute names and item keys that lead from an object to a value inside it

SCALARS = (type(None), bool, int, float, str, np.bool_, np.integer, np.floating)
OPAQUE = (*ATOMS, Optimizer, Path, type, ModuleType, FunctionType, MethodType)
MAX_DEPTH = SCRIPT_LIMITS.depth


def script_frames() -> Iterator[FrameType]:
    """Yield the frames of the current stack that belong to the script, innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if is_script_file(frame.f_code.co_filename):
            yield frame
        frame = frame.f_back


def search(
    root: Any,
    is_leaf: Callable[[Any], bool],
    depth: float = MAX_DEPTH,
    skip: Callable[[Any], bool] = lambda _: False,
) -> Iterator[tuple[Keys, Any]]:
    """Search ``root`` breadth-first, and yield ``(path, value)`` for each nested value that satisfies ``is_leaf``.

    Values that satisfy ``skip`` are neither yielded nor searched.
    """
    return ((node.keys[1:], node.value) for node in _search_nodes(root, is_leaf, depth, skip))


def _search_nodes(
    root: Any, is_leaf: Callable[[Any], bool], depth: float, skip: Callable[[Any], bool]
) -> Iterator[Node]:
    traversal = Traversal({"": root}, SCRIPT_LIMITS._replace(depth=depth))
    for node in traversal:
        value = node.value
        try:
            if traversal.has_seen(node) or skip(value):
                continue
            if not (node.depth and is_leaf(value)):
                if _is_searched(type(value)):
                    traversal.enter(node, children(value))
                continue
        except Exception:  # the script may hold any object, such as a dead proxy, and that must not end the run
            continue
        if not issubclass(type(value), SCALARS):  # equal scalars may be one object, but are separate state
            traversal.expand(node)
        yield node


def _is_searched(kind: type) -> bool:
    if issubclass(kind, COLLECTIONS):
        return True
    return not issubclass(kind, OPAQUE) and not kind.__module__.startswith(("weft.", "logging"))


class Variable(NamedTuple):
    """A value of the script, and its place. The ``holder`` of a top-level variable is a frame."""

    holder: Any
    key: Any
    value: Any

    def assign(self, value: Any) -> None:
        if not isinstance(self.holder, FrameType):
            assign(self.holder, self.key, value)
        elif self.key not in self.holder.f_locals:
            self.holder.f_globals[self.key] = value
        else:
            self.holder.f_locals[self.key] = value
            if sys.version_info < (3, 13):  # where f_locals is a copy
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.holder), ctypes.c_int(0))


def find_variables(is_leaf: Callable[[Any], bool], frames: Iterable[FrameType] | None = None) -> dict[str, Variable]:
    """Search the variables of ``frames``, and return those that satisfy ``is_leaf``, keyed by dotted name.

    The default is the script's frames in the current stack. Datasets and DataLoaders are not searched.
    """
    roots: dict[str, Variable] = {}
    for frame in script_frames() if frames is None else frames:
        values = frame.f_globals | dict(frame.f_locals)
        roots = {name: Variable(frame, name, value) for name, value in values.items()} | roots
    variables = {name: each.value for name, each in roots.items() if type(name) is str and not name.startswith("__")}
    named = {}
    for node in _search_nodes(SimpleNamespace(**variables), is_leaf, MAX_DEPTH, _is_data):
        with contextlib.suppress(Exception):  # the key of a dict may be any object
            name = ".".join(map(str, node.keys[1:]))
            named[name] = roots[name] if node.depth == 1 else Variable(node.holder, node.keys[-1], node.value)
    return named


def _is_data(value: Any) -> bool:
    return isinstance(value, Dataset | DataLoader)


def script_variables(is_leaf: Callable[[Any], bool]) -> dict[str, Any]:
    """Return the values that ``find_variables`` finds."""
    return {name: each.value for name, each in find_variables(is_leaf).items()}


def is_generator(value: Any) -> bool:
    with contextlib.suppress(Exception):  # isinstance runs a proxy's code
        return isinstance(value, GENERATORS) and type(value).__name__ != "SystemRandom"
    return False


def script_generators() -> list[Any]:
    """Return the random generators among the script's variables and the globals of its own modules."""
    candidates = list(script_variables(is_generator).values())
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and is_script_file(str(vars(module).get("__file__") or "<frozen ")):
            candidates += [value for value in list(vars(module).values()) if issubclass(type(value), GENERATORS)]
    return list(dict.fromkeys(filter(is_generator, candidates)))


class SamplerState:
    """Tracks changes to the attributes of a loader's samplers, so that checkpoints can save and restore them."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader = loader
        self.batch_sampler: Any = loader.batch_sampler
        self._initial = self._snapshot()
        self.loaded: list[tuple[Keys, Any]] = []  # the changes in the checkpoint that the run resumed from

    def _is_leaf(self, value: Any) -> bool:
        if isinstance(value, list | deque | set):
            return all(map(_is_plain, value))
        return isinstance(value, (*SCALARS, Tensor, np.ndarray)) or is_generator(value)

    def _snapshot(self) -> dict[Keys, Any]:
        def is_data(value: Any) -> bool:
            return value is self.loader.dataset or isinstance(value, Dataset | nn.Module)

        snapshot = {}
        for keys, value in search([self.batch_sampler], self._is_leaf, MAX_DEPTH + 2, skip=is_data):
            with contextlib.suppress(Exception):  # a value that cannot be copied or compared is not tracked
                if all(isinstance(key, SCALARS) for key in keys):
                    saved = _saved(value)
                    is_same(saved, saved)
                    snapshot[plain(keys)] = saved
        return snapshot

    def changes(self) -> list[tuple[Keys, Any]]:
        """Return ``(path, value)`` for each sampler attribute that has changed since the loader was prepared."""
        now = self._snapshot()
        return [(keys, value) for keys, value in now.items() if not is_same(value, self._initial.get(keys, ...))]

    def restore(self, changes: list[tuple[Keys, Any]]) -> None:
        """Restore the samplers from an earlier result of ``changes()``."""
        reverted = {keys: self._initial[keys] for keys, _ in self.changes() if keys in self._initial}
        for keys, value in (reverted | dict(changes)).items():
            holder: Any = [self.batch_sampler]
            for key in keys[:-1]:
                holder = children_of(holder).get(key)
            if holder is not None:
                _restore(holder, keys[-1], value)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return isinstance(value, SCALARS)


def plain(value: Any) -> Any:
    """Convert NumPy scalars to Python scalars, including those nested in lists and tuples."""
    if type(value) in (list, tuple):
        return type(value)(map(plain, value))
    if isinstance(value, np.generic):
        return value.item()
    return value


def _saved(value: Any) -> Any:
    if is_generator(value):
        return {"generator": generator_state(value)}
    if isinstance(value, np.ndarray):
        return {"array": torch.tensor(value.copy())} if value.dtype.kind in "biuf" else None
    if isinstance(value, list | deque | set):
        return plain(list(value))
    if isinstance(value, Tensor):
        return value.detach().clone()
    return plain(value)


def _restore(holder: Any, key: Any, saved: Any) -> None:
    """Set the attribute or item ``key`` of ``holder`` to its ``saved`` value.

    The existing object is updated in place if possible, because the script may hold a reference to it.
    """
    value: Any = children_of(holder).get(key)
    if isinstance(saved, dict) and "generator" in saved:
        if is_generator(value):  # otherwise the sampler creates it on first use
            set_generator_state(value, saved["generator"])
        return
    if isinstance(saved, dict):
        saved = saved["array"].numpy()
    if isinstance(saved, Tensor | np.ndarray):
        if type(value) is type(saved) and value.shape == saved.shape:
            cast(Any, value)[...] = saved
            return
        saved = saved.clone() if isinstance(saved, Tensor) else saved.copy()
    if isinstance(saved, list) and isinstance(value, list | deque | set):
        refill(value, plain(saved))
    elif isinstance(holder, list):
        holder[key : key + 1] = [saved]
    elif not isinstance(holder, SEQUENCES):
        set_child(holder, key, plain(saved))


def is_same(first: Any, second: Any) -> bool:
    """Return True if two saved attribute values have the same type and contents."""
    if type(first) is not type(second):
        return False
    if isinstance(first, Tensor):
        return first.device == second.device and torch.equal(first, second)
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(is_same(first[key], second[key]) for key in first)
    return bool(first == second)
