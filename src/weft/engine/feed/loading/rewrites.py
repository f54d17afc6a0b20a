"""The values of a dataset that training rewrites, such as pseudo-labels: how they are watched and saved."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.engine.inspection.fingerprints import LARGE, Contents, fingerprint, is_flat
from weft.engine.inspection.object_parts import COLLECTIONS, PLAIN, assign, refill
from weft.engine.inspection.reach import LOADING, Reach
from weft.engine.inspection.traversal import Node
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import encode
from weft.task import Task

MAX_ITEMS = 200_000  # in a container that is watched or saved
FEW_ITEMS = 1000  # a flat container of this size is watched even if training does not seem to reach it
MAX_WATCH_S = 0.05  # the CPU time for one value, which is spent on every batch
ITEM_BYTES = 32  # an estimate, for a container in a checkpoint


def watch(nodes: Mapping[str, Node], task: Task) -> dict[str, Contents]:
    """Record the full contents of the containers, arrays and tensors that training may write to, by path."""
    training = Reach.of_training(task)
    watched = {}
    for path, (_, _, value) in nodes.items():
        is_cheap = isinstance(value, dict | list | set) and len(value) <= FEW_ITEMS and is_flat(value)
        is_reached = id(value) in training.objects and 0 < size_of(value) <= LARGE
        if is_cheap or (is_reached and not (isinstance(value, Tensor) and value.is_cuda)):
            begun = time.thread_time()
            contents = Contents(value)
            if contents.is_copy or time.thread_time() - begun < MAX_WATCH_S:
                watched[path] = contents
    return watched


def size_of(value: Any) -> float:
    """Estimate the bytes of a mutable value. Return infinity for a long container, and 0 for any other value."""
    if isinstance(value, np.ndarray) or (isinstance(value, Tensor) and value.layout == torch.strided):
        return int(value.nbytes)
    if not isinstance(value, COLLECTIONS):
        return 0
    return ITEM_BYTES * (1 + len(value)) if len(value) <= MAX_ITEMS else np.inf


class Rewrites:
    """Saves and restores what training has changed among ``nodes``, which are values that ``sources`` refer to."""

    def __init__(self, task: Task, sources: Mapping[str, Any], nodes: Mapping[str, Node]) -> None:
        self.task = task
        self.sources = sources
        self._initial = {path: Contents(node.value) for path, node in self._writable(nodes).items()}
        self._restored: set[str] = set()  # a rebuilt replica may begin with a dataset that is already changed

    @property
    def max_bytes(self) -> float:
        """An estimate of what a worker may have to save, which is 0 if training does not reach the data."""
        return sum(ITEM_BYTES + size_of(contents.value) for contents in self._initial.values())

    def _writable(self, nodes: Mapping[str, Node]) -> dict[str, Node]:
        training = Reach.of_training(self.task)
        reached = {}
        for path, node in nodes.items():
            size = size_of(node.value)
            is_assigned = (node.is_global or id(node.holder) in training.objects) and node.keys[-1] in training.assigned
            if size <= LARGE and (is_assigned or (size and id(node.value) in training.objects)):
                reached[path] = node

        # What loading assigns, such as the number of the open file, may have to agree with something that is not saved.
        if reached:
            assigned = Reach(self.sources, LOADING).assigned
            reached = {path: node for path, node in reached.items() if node.keys[-1] not in assigned}
        return reached

    def state_dict(self, nodes: Mapping[str, Node]) -> dict[str, Any]:
        """Return each changed value, and whether it was changed in place. Skip those that a checkpoint cannot hold."""
        state = {}
        for path, (_, _, value) in self._writable(nodes).items():
            initial = self._initial.get(path)
            is_in_place = initial is not None and initial.value is value
            if initial is None or not is_in_place or initial.has_changed() or path in self._restored:
                with suppress(CheckpointError, TypeError, ValueError, RecursionError):
                    stored = to_stored(value)
                    if sum(tensor.nbytes for tensor in encode(path, stored)[1].values()) <= LARGE:
                        state[path] = [stored, is_in_place]
        return state

    def load_state_dict(self, state: Mapping[str, Any], nodes: Mapping[str, Node]) -> None:
        self._restored.update(state)
        for path, (stored, is_in_place) in state.items():
            value = from_stored(stored)
            if path in nodes:
                holder, keys, current = nodes[path]
                with suppress(TypeError, ValueError):
                    if fingerprint(to_stored(current)) == fingerprint(stored):
                        continue  # keep other references to it and to its items valid
                if not (is_in_place and overwrite(current, value)):
                    assign(holder, keys[-1], value)
                continue
            parent, _, name = path.rpartition(".")
            if parent in nodes and hasattr(nodes[parent].value, "__dict__"):  # training has added the attribute
                assign(nodes[parent].value, name, value)


def to_stored(value: Any) -> Any:
    """Return a copy for a checkpoint, in which a tuple stands for another type. Raise TypeError if there is none."""
    if isinstance(value, np.ndarray | np.generic):
        return "array" if isinstance(value, np.ndarray) else "scalar", torch.from_numpy(np.array(value))
    if isinstance(value, Tensor):
        return "tensor", value.detach().to("cpu", copy=True), value.is_cuda
    if isinstance(value, dict):
        return "dict", [[to_stored(key), to_stored(item)] for key, item in value.items()]
    if type(value) in (list, tuple, set):
        return type(value).__name__, [to_stored(item) for item in value]
    if type(value) not in PLAIN:
        raise TypeError(f"Cannot store an instance of {type(value).__name__}.")
    return value


def from_stored(stored: Any) -> Any:
    if not isinstance(stored, tuple):
        return stored
    kind, content, *is_cuda = stored
    if kind == "tensor":
        return content.to("cuda" if is_cuda[0] and torch.cuda.is_initialized() else "cpu", copy=True)
    if kind == "array":
        return content.cpu().numpy().copy()
    if kind == "scalar":
        return content.cpu().numpy()[()]
    if kind == "dict":
        return {from_stored(key): from_stored(item) for key, item in content}
    return {"list": list, "tuple": tuple, "set": set}[kind](map(from_stored, content))


def overwrite(current: Any, value: Any) -> bool:
    """Give ``current`` the contents of ``value``, so that other references see them. Return False if that fails."""
    if isinstance(current, dict) and isinstance(value, dict):
        current.clear()
        current.update(value)
    elif type(current) is type(value) and isinstance(value, list | set):
        refill(current, value)
    elif type(current) is type(value) is tuple and len(current) == len(value):
        return all([overwrite(*pair) for pair in zip(current, value)])  # noqa: C419  (every item is written)
    elif isinstance(value, Tensor | np.ndarray) and getattr(current, "shape", None) == value.shape:
        with torch.no_grad():
            current[...] = value
    else:
        return False
    return True
