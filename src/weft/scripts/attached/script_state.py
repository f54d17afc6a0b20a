"""Finds and restores the state that a script keeps in its samplers, random generators and variables."""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, Dataset

from weft.engine.inspection.object_parts import COLLECTIONS, SEQUENCES, children_of, refill, set_child
from weft.engine.inspection.rng_state import GENERATORS, generator_state, set_generator_state
from weft.engine.inspection.traversal import ATOMS, MAX_ITEMS, SCRIPT_LIMITS, Traversal, children
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.hints import is_script_file

Keys = tuple[Any, ...]  # the attribute names and item keys that lead from an object to a value inside it

SCALARS = (type(None), bool, int, float, str, np.bool_, np.integer, np.floating)
FOUND_ANYWAY = (Optimizer, LRScheduler, torch.amp.GradScaler)  # checkpoints include these automatically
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
        yield node.keys[1:], value


def _is_searched(kind: type) -> bool:
    if issubclass(kind, COLLECTIONS):
        return True
    return not issubclass(kind, OPAQUE) and not kind.__module__.startswith(("weft.", "logging"))


def script_variables(is_leaf: Callable[[Any], bool]) -> dict[str, Any]:
    """Search the script's variables, and return the values that satisfy ``is_leaf``, keyed by dotted name.

    Datasets and DataLoaders are not searched.
    """
    variables: dict[str, Any] = {}
    for frame in script_frames():
        variables = frame.f_globals | dict(frame.f_locals) | variables
    variables = {name: value for name, value in variables.items() if type(name) is str and not name.startswith("__")}
    matches = search(SimpleNamespace(**variables), is_leaf, skip=lambda value: isinstance(value, Dataset | DataLoader))
    named = {}
    for keys, value in matches:
        with contextlib.suppress(Exception):  # the key of a dict may be any object
            named[".".join(map(str, keys))] = value
    return named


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


class UnsavedState:
    """A detector of variables that change during training but are not checkpointed, such as an EMA of the model."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self._all_shapes = [p.shape for p in model.parameters()]
        self._trained_shapes = [p.shape for p in model.parameters() if p.requires_grad]
        self._first_seen: dict[int | str, str] = {}  # fingerprints, by the id of a value and by its name

    def _is_state(self, value: Any) -> bool:
        if isinstance(value, dict | list) and 0 < len(value) <= MAX_ITEMS:  # a copy of the weights
            tensors = list(children_of(value).values())
            if not all(isinstance(each, Tensor) for each in tensors):
                return False
            shapes = [each.shape for each in tensors]
            if shapes in (self._all_shapes, self._trained_shapes):
                return True
            return isinstance(value, dict) and self._has_parameter_names(value)
        if is_generator(value):
            return True
        return hasattr(type(value), "state_dict") and not isinstance(value, FOUND_ANYWAY)

    def _has_parameter_names(self, value: Mapping[Any, Any]) -> bool:
        return all(name in value for name, p in self.model.named_parameters() if p.requires_grad)

    def remember(self) -> None:
        """Record the variables' values at the start of training."""
        self.changed([], {})

    def changed(self, covered: list[Any], values: Mapping[str, Any]) -> list[str]:
        """Return the names of the variables that have changed since they were first seen, but are not checkpointed.

        Args:
            covered: The objects that the checkpoint already includes.
            values: The values that the script passed to ``run.save``. A variable whose state is among them counts as
                saved.
        """
        known = {id(each) for each in (*covered, *self.model.parameters(), *self.model.buffers())}
        saved = [leaf for leaf in tree_leaves(dict(values)) if type(leaf) in (Tensor, nn.Parameter)]
        pointers = {leaf.data_ptr() for leaf in (*saved, *self.model.parameters()) if leaf.layout is torch.strided}
        changed = []
        for name, value in script_variables(self._is_state).items():
            if id(value) in known or name.rpartition(".")[2] in values:
                continue
            now = None
            with contextlib.suppress(Exception):  # a value that cannot be read is not checked
                now = self._fingerprint(value, known, pointers)
            if now is None:
                continue
            first = self._first_seen.setdefault(id(value), now)
            if self._first_seen.setdefault(name, first) != now:
                changed.append(name)
        return changed

    @staticmethod
    def _fingerprint(value: Any, known: set[int], pointers: set[int]) -> str | None:
        """Return a fingerprint for detecting changes to ``value``, or None if its tensors are saved anyway.

        This does not call ``state_dict()``, which may be a collective operation.
        """
        if is_generator(value):
            return generator_state(value)
        if isinstance(value, nn.Module):
            parts: list[Any] = [*value.parameters(), *value.buffers()]
        else:
            parts = [part for _, part in search(value, lambda part: isinstance(part, Tensor | int | float))]
        tensors = [each for each in parts if type(each) in (Tensor, nn.Parameter) and id(each) not in known]
        tensors = [each for each in tensors if each.layout is torch.strided and not each.is_meta]
        if any(each.data_ptr() in pointers for each in tensors):
            return None
        return repr([checksum_of_samples(tensors), *(each for each in parts if isinstance(each, int | float))])
