"""The checkpoint encoding of a changed attribute: a list of the kind of change, followed by its arguments."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from weft.engine.attributes.snapshots import NO_STATE, SAVED, SHARDED, STATE_DICT, UNSEEN, ValueSnapshot
from weft.engine.inspection.fingerprints import fingerprint, local_part
from weft.engine.inspection.object_parts import (
    CONTAINERS,
    PLAIN,
    SEQUENCES,
    children_of,
    has_state_dict,
    refill,
    remove_child,
    set_child,
)
from weft.engine.inspection.rng_state import GENERATORS, generator_state, set_generator_state
from weft.engine.model.saved_tensors import place_like
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import encode


class NotSaved(Exception):
    """Raised for a value that cannot be saved in a checkpoint.

    The message names the value for a warning. There is none if the value can be skipped silently.
    """


class ChangeCodec:
    """Encodes and applies changes. The model's ``tensors`` are checkpointed separately, so only names are stored."""

    def __init__(self, tensors: Mapping[str, Tensor], device: torch.device) -> None:
        self.tensors = tensors
        self.device = device
        self.tensor_names = {id(tensor): name for name, tensor in tensors.items()}

    def encode_root(self, root: Any, was: ValueSnapshot, now: ValueSnapshot, name: str) -> tuple[list[Any], list[str]]:
        """Return a key and a change for each changed child of ``root``, and a description of those that are lost.

        Args:
            was: The earlier snapshot of ``root``.
            now: Its current snapshot.
            name: The prefix of the children's paths in messages.
        """
        parts = children_of(root)
        before = was.parts or {}
        after = now.parts or {}
        if now.kind == STATE_DICT:  # it is saved as a whole, under the key None
            parts = {None: root}
            before = {None: was}
            after = {None: now}
        changes = []
        lost: list[str] = []
        for key, snapshot in after.items():
            path = name if key is None else f"{name}.{key}"
            try:
                change = self.encode(parts[key], before.get(key), snapshot, path)
                # Find unsupported values now, before they can fail the save.
                encode(path, tree_map_only(Tensor, local_part, change))
            except CheckpointError as error:
                lost.append(error.message)
            except NotSaved as error:
                lost += error.args
            else:
                if change is not None:
                    changes.append([key, change])
        return changes, lost

    def encode(self, value: Any, was: ValueSnapshot | None, now: ValueSnapshot, path: str) -> Any:
        """Encode how ``value`` changed between two snapshots, or return None if there is nothing to save."""
        if was == now or now.kind == NO_STATE:
            return None
        if now.kind == UNSEEN:
            raise NotSaved(f"{path} (which cannot be inspected)")
        if now.kind == SAVED:
            return ["own", now.content]
        if isinstance(value, Tensor):
            return ["tensor", value.detach(), value.device.type == self.device.type]
        if isinstance(value, np.ndarray | np.generic):
            try:
                return ["array", torch.from_numpy(np.array(value)), isinstance(value, np.generic)]
            except (TypeError, ValueError) as error:
                raise NotSaved(f"{path} (an array of type {value.dtype})") from error
        if isinstance(value, Enum):
            return ["enum", value.name]
        if isinstance(value, int) and value.bit_length() > 63:
            raise NotSaved(f"{path} (an integer of {value.bit_length()} bits)")
        if isinstance(value, PLAIN):
            return ["plain", value]
        return self._encode_object(value, was, now, path)

    def _encode_object(self, value: Any, was: ValueSnapshot | None, now: ValueSnapshot, path: str) -> list[Any]:
        """Encode the change of a generator, a container, or another object that has parts."""
        # A resumed run can rebuild a container, but any other object must exist after construction.
        before: dict[Any, ValueSnapshot] = {}
        if was is not None and was.kind == now.kind:
            if not isinstance(value, set | frozenset):
                before = was.parts or {}
        elif type(value) not in CONTAINERS.values():
            if _has_numeric_state(now):
                raise NotSaved(f"{path} (an instance of {type(value).__name__} created during training)")
            raise NotSaved
        if isinstance(value, GENERATORS):
            return ["random", generator_state(value)]
        if now.kind == STATE_DICT:
            return ["state_dict", value.state_dict()]

        after = now.parts or {}
        parts = children_of(value)
        changes = []
        for key, snapshot in after.items():
            if snapshot == before.get(key):
                continue
            stored_key = self._encode_key(key, path)
            earlier = before.get(key)
            if earlier is None and type(parts[key]) is _default_class(value):
                earlier = ValueSnapshot(snapshot.kind, object(), {})  # a resumed run can create it
            change = self.encode(parts[key], earlier, snapshot, f"{path}.{stored_key[1]}")
            if change is not None:
                changes.append([stored_key, change])
        removed = [self._encode_key(key, path) for key in before if key not in after]
        return ["parts", type(value).__name__, changes, removed]

    def _encode_key(self, key: Any, path: str) -> list[Any]:
        """Encode a dict key. A model tensor, or its ``id``, is stored as the tensor's name."""
        if id(key) in self.tensor_names:
            return ["own", self.tensor_names[id(key)]]
        if type(key) is int and key in self.tensor_names:
            return ["id", self.tensor_names[key]]
        if not isinstance(key, PLAIN):
            raise NotSaved(f"{path} (a dict whose keys are of type {type(key).__name__})")
        return ["plain", key]

    def _decode_key(self, kind: str, key: Any) -> Any:
        if kind == "own":
            return self.tensors[key]
        if kind == "id":
            return id(self.tensors[key])
        return key

    def apply_to_root(self, root: Any, key: Any, change: Any) -> None:
        """Apply one of the changes from ``encode_root``."""
        if key is None:
            self.apply(root, *change)
        else:
            self.apply_to_child(root, key, change)

    def apply_to_child(self, holder: Any, key: Any, change: Any) -> None:
        before = holder[key] if _default_class(holder) else children_of(holder).get(key)
        value = self.apply(before, *change)
        if value is not before or value is None:
            set_child(holder, key, value)

    def apply(self, value: Any, kind: str, saved: Any, *more: Any) -> Any:
        """Return ``value`` with a change applied. Modify it in place if possible, to keep other references valid."""
        if kind == "plain":
            return saved
        if kind == "own":
            return self.tensors[saved]
        if kind == "tensor":
            device = self.device
            if isinstance(value, Tensor):
                if value.shape == saved.shape and value.dtype == saved.dtype:
                    return value.copy_(saved)
                device = value.device
            return saved.to(device) if more[0] else saved
        if kind == "array":
            if isinstance(value, np.ndarray) and fingerprint(value) == fingerprint(saved.numpy()):
                return value  # a dataset shares it, and has restored it
            return saved.numpy()[()] if more[0] else saved.numpy()
        if kind == "parts":
            return self._apply_to_parts(value, saved, *more)
        if kind == "enum" and isinstance(value, Enum):
            return type(value)[saved]
        if kind == "random" and isinstance(value, GENERATORS):
            set_generator_state(value, saved)
        if kind == "state_dict" and has_state_dict(value):
            value.load_state_dict(place_like(saved, value.state_dict(), self.device))
        return value

    def _apply_to_parts(self, value: Any, type_name: str, changes: Any, removed: Any) -> Any:
        if type(value).__name__ != type_name:
            if type_name not in CONTAINERS:
                return value
            value = CONTAINERS[type_name]()
        if not isinstance(value, SEQUENCES):
            for key in removed:
                remove_child(value, self._decode_key(*key))
            for key, change in changes:
                self.apply_to_child(value, self._decode_key(*key), change)
            return value

        # A set has no positions, so its changes list all of its items.
        items = {} if isinstance(value, set | frozenset) else dict(enumerate(value))
        for (_, index), change in changes:
            items[index] = self.apply(items.get(index), *change)
        for _, index in removed:
            items.pop(index, None)
        if isinstance(value, tuple):
            return getattr(value, "_make", tuple)(items.values())
        if isinstance(value, frozenset):
            return frozenset(items.values())
        refill(value, items.values())
        return value


def _default_class(container: Any) -> type | None:
    """Return the class whose instances a ``defaultdict`` creates, or None for any other container."""
    factory: Any = container.default_factory if isinstance(container, defaultdict) else None
    return factory if isinstance(factory, type) else None


def _has_numeric_state(snapshot: ValueSnapshot) -> bool:
    if snapshot.kind in (Tensor, int, float, SHARDED, STATE_DICT, *GENERATORS):
        return True
    return any(map(_has_numeric_state, (snapshot.parts or {}).values()))
