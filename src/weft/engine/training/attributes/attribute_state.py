"""Tracking of training state that no state_dict covers, such as counters, weight averages or slow weights.

The plain attributes of the task, the model, the optimizer and their hooks are compared with a snapshot taken after
construction. A resumed run constructs the objects again and then applies the saved changes.
"""

from __future__ import annotations

import sys
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from io import IOBase
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import Dataset

from weft.comm.collectives import as_bytes
from weft.engine.training.attributes.object_parts import (
    CONTAINERS,
    MAPPINGS,
    SEQUENCES,
    children_of,
    hooks_of,
    remove_child,
    set_child,
)
from weft.engine.training.optimizers.combined_optimizer import CombinedOptimizer
from weft.engine.training.optimizers.optimizer_state import inner_optimizers
from weft.engine.training.rng_state import GENERATORS, generator_state, set_generator_state
from weft.engine.training.running_buffers import saved_buffers
from weft.engine.training.saved_tensors import place_like
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import encode
from weft.task import Task

PLAIN = (type(None), bool, int, float, str)
ARRAYS = (np.ndarray, np.generic)
#: The only standard-library types that are searched for a task's state.
SEARCHED_TYPES = (*CONTAINERS.values(), *GENERATORS, defaultdict, partial, FunctionType, MethodType, SimpleNamespace)
MAX_ITEMS = 1000  # a longer container is treated as data and skipped, unless it holds plain values
MAX_OBJECTS, DEPTH = 100_000, 60
#: Tensors and arrays above LARGE bytes are checksummed from SAMPLES elements, because a task's data may fill the memory
#: or be memory-mapped.
LARGE, SAMPLES = 1 << 24, 4096
FROZEN = "frozen parameters"

# Special values of ``ValueSnapshot``'s kind
SAVED, NO_STATE, UNSEEN, STATE_DICT = "saved", "no state", "not looked through", "state_dict"


class ValueSnapshot(NamedTuple):
    """A comparable summary of a value. Comparing two snapshots shows whether the value changed between them."""

    kind: Any
    content: Hashable = None
    parts: Mapping[Any, ValueSnapshot] | None = None


class Location(NamedTuple):
    path: str
    holder: Any  # the object whose ``children_of`` contains the value
    key: Any

    @property
    def value(self) -> Any:
        return children_of(self.holder).get(self.key)


class NotSaved(Exception):
    """Raised for a value that cannot be saved in a checkpoint.

    The message names the value for a warning, and is empty if the value can be skipped silently.
    """


class AttributeState:
    """Tracks changes to the plain attributes of a task, model and optimizer, so that checkpoints can include them.

    Create the tracker after the model and optimizer, but before loading a checkpoint.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        schedule: LRScheduler | None = None,
    ) -> None:
        buffers = saved_buffers(model)
        self.params = dict(model.named_parameters())
        #: These tensors are checkpointed separately.
        self.tensors = self.params | {n: b for n, b in model.named_buffers() if n in buffers}
        self.own = {id(t): n for n, t in self.tensors.items()}
        self.device = next((p.device for p in model.parameters()), torch.device("cpu"))
        self.optimizer, self.schedule = optimizer, schedule
        optimizers = [] if optimizer is None else [optimizer, *inner_optimizers(optimizer)]
        #: The objects to search, under the names used in messages and checkpoints.
        self.roots: dict[str, Any] = {"self": task}
        self.roots |= {f"model.{name}" if name else "model": module for name, module in model.named_modules()}
        self.roots |= {type(each).__name__ + f" {k}" * (k > 0): each for k, each in enumerate(optimizers)}
        hooked: list[Any] = [*optimizers, *model.modules(), *model.parameters()]
        hooks = [hook for each in hooked for hook in hooks_of(each) if not has_no_state(hook)]
        self.roots |= {f"hook {k} ({getattr(h, '__name__', type(h).__name__)})": h for k, h in enumerate(hooks)}
        self.baseline = self._snapshots()

    def _snapshots(self) -> dict[str, ValueSnapshot]:
        look = SnapshotWalker(self)
        marks = {name: look.at_root(thing) for name, thing in self.roots.items()}
        frozen = tuple(n for n, p in self.params.items() if not p.requires_grad)
        return marks | {FROZEN: ValueSnapshot(tuple, frozen)}

    def changed(self) -> list[str]:
        """Return the paths of the attributes that have changed."""
        return [each.path for each in self.places()]

    def places(self) -> list[Location]:
        """Return the locations of the values that have changed since construction."""
        own = {name: Location(name, self.roots, name) for name in self.baseline}
        return [
            each
            for name, now in self._snapshots().items()
            for each in changed_locations(self.baseline[name], now, own[name])
        ]

    def changed_values(self) -> dict[str, Any]:
        """Return a comparable form of each changed attribute, by path. Tensors are compared by a sample of values."""
        return {each.path: _comparable(each.value) for each in self.places()}

    def optimizer_tensors(self) -> list[str]:
        """Return the paths of tensors in attributes of the optimizer and of hooks, whether or not they changed."""
        marks = self._snapshots()
        roots = (
            n for n, each in self.roots.items() if isinstance(each, torch.optim.Optimizer) or n.startswith("hook ")
        )
        return [path for name in roots for path in tensors_in(marks[name], name)]

    # -- saving

    def state(self) -> tuple[dict[str, Any], list[str]]:
        """Return the changes to pass to ``load``, and a description of each changed value that cannot be saved."""
        found: dict[str, Any] = {}
        lost: list[str] = []
        for name, now in self._snapshots().items():
            was = self.baseline[name]
            if was == now:
                continue
            if name == FROZEN:
                found[name] = list(cast(tuple[str, ...], now.content))
                continue
            root = self.roots[name]
            parts, before, marks = children_of(root), was.parts or {}, now.parts or {}
            if now.kind == STATE_DICT:  # its state_dict is saved as a whole
                parts, before, marks = {None: root}, {None: was}, {None: now}
            changes = []
            for key, mark in marks.items():
                path = name if key is None else f"{name}.{key}"
                try:
                    change = self._encode_change(parts[key], before.get(key), mark, path)
                    encode(path, change)  # find unsupported values now, before they can fail the save
                except CheckpointError as error:
                    lost.append(error.message)
                except NotSaved as error:
                    lost += filter(None, error.args)
                else:
                    changes += [[key, change]] * (change is not None)
            if changes:
                found[name] = changes
        return found, lost

    def _encode_change(self, value: Any, was: ValueSnapshot | None, now: ValueSnapshot, path: str) -> Any:
        """Encode how ``value`` changed between two snapshots, or return None if there is nothing to save.

        ``_apply_change`` applies the result.
        """
        if was == now or now.kind == NO_STATE:
            return None
        if now.kind == UNSEEN:
            raise NotSaved(f"{path} (which cannot be inspected)")
        if now.kind == SAVED:
            return ["own", now.content]
        if isinstance(value, Tensor):
            return ["tensor", value.detach(), value.device.type == self.device.type]
        if isinstance(value, ARRAYS):
            try:
                return ["array", torch.from_numpy(np.array(value)), isinstance(value, np.generic)]
            except (TypeError, ValueError) as error:
                raise NotSaved(f"{path} (an array of type {value.dtype})") from error
        if isinstance(value, Enum):
            return ["enum", value.name]
        if isinstance(value, PLAIN):
            if isinstance(value, int) and value.bit_length() > 63:
                raise NotSaved(f"{path} (an integer of {value.bit_length()} bits)")
            return ["plain", value]
        exists = was is not None and was.kind == now.kind
        if not exists and type(value) not in CONTAINERS.values():
            raise NotSaved(
                f"{path} (an instance of {type(value).__name__} created during training)"
                if has_numeric_state(now)
                else ""
            )
        if isinstance(value, GENERATORS):
            return ["random", generator_state(value)]
        if now.kind == STATE_DICT:
            return ["state_dict", value.state_dict()]
        before = was.parts or {} if was is not None and exists and not isinstance(value, set | frozenset) else {}
        parts, changes = children_of(value), []
        for key, mark in (now.parts or {}).items():
            named = self._encode_key(key, path)
            if (change := self._encode_change(parts[key], before.get(key), mark, f"{path}.{named[1]}")) is not None:
                changes.append([named, change])
        gone = [self._encode_key(key, path) for key in before if key not in (now.parts or {})]
        return ["parts", type(value).__name__, changes, gone]

    def _encode_key(self, key: Any, path: str) -> list[Any]:
        """Encode a dict key for a checkpoint. A model tensor, or its ``id``, is stored as the tensor's name."""
        if id(key) in self.own:
            return ["own", self.own[id(key)]]
        if type(key) is int and key in self.own:
            return ["id", self.own[key]]
        if not isinstance(key, PLAIN):
            raise NotSaved(f"{path} (a dict whose keys are of type {type(key).__name__})")
        return ["plain", key]

    # -- loading

    @torch.no_grad()
    def load(self, saved: Mapping[str, Any]) -> None:
        """Apply the saved changes. Changes to objects that the task no longer creates are skipped."""
        for name in saved.get(FROZEN, ()):
            self.params[name].requires_grad_(False)
        for name, changes in saved.items():
            if (root := self.roots.get(name)) is not None:
                for key, change in changes:
                    self._apply_change(root, change) if key is None else self._put(root, key, change)

    def _put(self, holder: Any, key: Any, change: Any) -> None:
        before = children_of(holder).get(key)
        if (value := self._apply_change(before, change)) is not before or value is None:
            set_child(holder, key, value)

    def _apply_change(self, value: Any, change: Any) -> Any:
        """Return ``value`` with ``change`` applied. Modify it in place if possible, to keep other references valid."""
        kind, saved, *more = change
        if kind == "own":
            return self.tensors[saved]
        if kind == "tensor":
            if isinstance(value, Tensor) and (value.shape, value.dtype) == (saved.shape, saved.dtype):
                return value.copy_(saved)
            return saved.to(value.device if isinstance(value, Tensor) else self.device) if more[0] else saved
        if kind == "array":
            return saved.numpy()[()] if more[0] else saved.numpy()
        if kind == "enum":
            return type(value)[saved] if isinstance(value, Enum) else value
        if kind == "parts":
            return self._with_parts(value, saved, *more)
        if kind == "random":
            if isinstance(value, GENERATORS):
                set_generator_state(value, saved)
        elif kind == "state_dict":
            if has_state_dict(value):
                value.load_state_dict(place_like(saved, value.state_dict(), self.device))
        else:
            return saved
        return value

    def _with_parts(self, value: Any, kind: str, changes: Any, gone: Any) -> Any:
        if type(value).__name__ != kind:
            if kind not in CONTAINERS:
                return value
            value = CONTAINERS[kind]()
        if not isinstance(value, SEQUENCES):
            for named in gone:
                remove_child(value, self._key(named))
            for named, change in changes:
                self._put(value, self._key(named), change)
            return value
        items = {} if isinstance(value, set | frozenset) else dict(children_of(value))
        for (_, number), change in changes:
            items[number] = self._apply_change(items.get(number), change)
        for _, number in gone:
            items.pop(number, None)
        if isinstance(value, tuple):
            return type(value)._make(items.values()) if hasattr(value, "_make") else tuple(items.values())
        if isinstance(value, frozenset):
            return frozenset(items.values())
        changed = cast(Any, value)
        changed.clear()
        (changed.update if isinstance(value, set) else changed.extend)(items.values())
        return value

    def _key(self, named: Any) -> Any:
        kind, key = named
        return key if kind == "plain" else self.tensors[key] if kind == "own" else id(self.tensors[key])


def unsavable_state_warning(names: Sequence[str]) -> str:
    """Return a warning about state that no checkpoint can hold."""
    return (
        f"Training changes {abbreviate_names(names)}, which cannot be saved in a checkpoint, so a resumed run resets "
        "it. Create it together with the model or optimizer, and give its class state_dict() and load_state_dict()."
    )


def omitted_state_warning(names: Sequence[str], pattern: str) -> str:
    """Return a warning about state that this pattern's checkpoints omit, although other patterns save it."""
    return (
        f"Training changes {abbreviate_names(names)}, which pattern {pattern!r} does not save, so a resumed run "
        "resets it. Keep per-parameter state in optimizer.state[parameter] and model state in a buffer "
        "(register_buffer). Or use --pattern allreduce, which saves it."
    )


def iterator_warning(task: Task) -> str:
    """Return a warning if the task holds an iterator, such as a second loader, whose position is not saved."""
    for name, value in vars(task).items():
        if isinstance(value, Iterator) and not (isinstance(value, IOBase) or any(map(has_state_dict, (task, value)))):
            return (
                f"Checkpoints do not hold {type(task).__name__}.{name}, so a resumed run resets it. If training "
                "draws from it, sample with the global generator of torch or NumPy instead."
            )
    return ""


def reset_state_warning(names: Sequence[str]) -> str:
    """Return a warning that attributes were reset because the checkpoint being resumed does not contain them."""
    return (
        f"Training changes {abbreviate_names(names)}, which was reset because the checkpoint that this run resumed "
        "from does not contain it."
    )


def abbreviate_names(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + f" and {len(names) - 3} more" * (len(names) > 3)


class SnapshotWalker:
    """A helper that snapshots everything reachable from the task, model, optimizer and hooks, once per object."""

    def __init__(self, state: AttributeState) -> None:
        self.state = state
        self.seen = {id(thing): thing for thing in (*state.roots.values(), state.schedule)}

    def at_root(self, thing: Any) -> ValueSnapshot:
        """Take a snapshot of one of the objects where the search starts, such as the task or a module.

        For a module or optimizer, only the plain attributes are included, because its state_dict is saved separately.
        """
        is_asked = has_state_dict(thing) and not isinstance(thing, nn.Module | torch.optim.Optimizer)
        return self._from_state_dict(thing) if is_asked else ValueSnapshot(type(thing), None, self._parts(thing, 0))

    def at(self, value: Any, depth: int) -> ValueSnapshot:
        kind = type(value)
        if isinstance(value, Enum):
            return ValueSnapshot(kind, value.name)
        if isinstance(value, PLAIN):
            return ValueSnapshot(kind, repr(value) if kind is float else value)
        if isinstance(value, Tensor):
            if id(value) in self.state.own:
                return ValueSnapshot(SAVED, self.state.own[id(value)])
            # A tensor in an autograd graph belongs to a single step.
            passes = value.grad_fn is not None or value.is_meta or value.is_nested or value.is_quantized
            return ValueSnapshot(NO_STATE) if passes else ValueSnapshot(Tensor, fingerprint(value))
        if isinstance(value, ARRAYS):
            if value.dtype.kind not in "biufc":
                return ValueSnapshot(NO_STATE)
            return ValueSnapshot(
                kind, (value.shape, value.dtype.str, zlib.crc32(np.ascontiguousarray(sampled(value)).data))
            )
        try:
            return self._at_object(value, depth)
        except Exception:  # third-party objects may raise when they are inspected
            return ValueSnapshot(UNSEEN)

    def _at_object(self, value: Any, depth: int) -> ValueSnapshot:
        kind = type(value)
        if id(value) in self.seen or has_no_state(value):
            return ValueSnapshot(NO_STATE)
        if len(self.seen) > MAX_OBJECTS or depth > DEPTH or holds_data(value):
            return ValueSnapshot(UNSEEN)
        self.seen[id(value)] = value
        if isinstance(value, GENERATORS):
            return ValueSnapshot(kind, generator_state(value))
        # A module's state_dict omits its plain attributes.
        if has_state_dict(value) and not isinstance(value, nn.Module):
            return self._from_state_dict(value)
        return ValueSnapshot(kind, None, self._parts(value, depth))

    def _parts(self, value: Any, depth: int) -> dict[Any, ValueSnapshot]:
        parts = children_of(value)
        optimizer = self.state.optimizer
        combined = optimizer.parts if isinstance(optimizer, CombinedOptimizer) else ()
        if any(value is each for each in (optimizer, *combined)):
            parts = {key: part for key, part in parts.items() if key != "param_groups"}
        return {key: self.at(part, depth + 1) for key, part in parts.items()}

    def _from_state_dict(self, value: Any) -> ValueSnapshot:
        return ValueSnapshot(STATE_DICT, (type(value).__name__, repr(fingerprint_state(value.state_dict()))))


def fingerprint_state(state: Any) -> Any:
    """Return ``state`` with each tensor replaced by its fingerprint."""
    if isinstance(state, Tensor):
        return fingerprint(state)
    if isinstance(state, Mapping):
        return [(key, fingerprint_state(value)) for key, value in state.items()]
    return [fingerprint_state(value) for value in state] if isinstance(state, list | tuple) else state


def changed_locations(was: ValueSnapshot | None, now: ValueSnapshot, at: Location) -> Iterator[Location]:
    """Yield the locations of the values that changed between the snapshots ``was`` and ``now``.

    ``at`` is the location of the object that both snapshots describe. For a container, the changed items are yielded
    instead of the container itself.
    """
    if was == now or now.kind == NO_STATE:
        return
    if now.parts and (was is None or was.parts is not None):
        before, holder = (was.parts if was is not None else None) or {}, at.value
        for key, mark in now.parts.items():
            yield from changed_locations(before.get(key), mark, Location(child_path(at.path, key), holder, key))
    else:
        yield at


def tensors_in(mark: ValueSnapshot, path: str) -> Iterator[str]:
    if mark.kind is Tensor:
        yield path
    for key, part in (mark.parts or {}).items():
        yield from tensors_in(part, child_path(path, key))


def _comparable(value: Any) -> Any:
    if isinstance(value, Tensor | np.ndarray):
        return str(sampled(torch.as_tensor(value)).tolist())
    if isinstance(value, Mapping):
        return [_comparable(item) for item in value.items()]
    if isinstance(value, list | tuple):
        return [_comparable(item) for item in value]
    return repr(value) if isinstance(value, (*PLAIN, np.generic)) else type(value)


def child_path(path: str, key: Any) -> str:
    return f"{path}.{key if isinstance(key, PLAIN) else '...'}"


def has_state_dict(value: Any) -> bool:
    return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))


def has_no_state(value: Any) -> bool:
    """Return True for classes, datasets, and internal objects of Python, torch or Weft, which are not searched."""
    if isinstance(value, type | Dataset):
        return True
    home = (value if isinstance(value, FunctionType) else type(value)).__module__ or ""
    if home.startswith("weft.") and not home.startswith("weft.tasks."):
        return True
    if home.startswith("torch.") and not (isinstance(value, GENERATORS) or has_state_dict(value)):
        return True
    return not isinstance(value, SEARCHED_TYPES) and home.partition(".")[0] in sys.stdlib_module_names


def holds_data(value: Any) -> bool:
    if not isinstance(value, (*SEQUENCES, *MAPPINGS)) or len(parts := children_of(value)) <= MAX_ITEMS:
        return False
    return len(parts) > MAX_OBJECTS or not isinstance(next(iter(parts.values())), PLAIN)


def has_numeric_state(mark: ValueSnapshot) -> bool:
    return mark.kind in (Tensor, int, float, STATE_DICT, *GENERATORS) or any(
        map(has_numeric_state, (mark.parts or {}).values())
    )


def fingerprint(tensor: Tensor) -> Hashable:
    """Return a hashable summary of a tensor, for detecting changes.

    Only a sample of a large tensor is checksummed, so its version counter is included as well.
    """
    whole = tensor.detach() if tensor.layout is torch.strided else tensor.detach().to_dense()
    version = tensor._version if whole.nbytes > LARGE and not tensor.is_inference() else 0
    return tuple(tensor.shape), str(tensor.dtype), version, checksum(whole)


def checksum(tensor: Tensor) -> int:
    """Return a CRC of the tensor's values, or of a sample of them if the tensor is large."""
    return zlib.crc32(as_bytes(sampled(tensor.detach()).cpu().contiguous()))


def sampled(numbers: Any) -> Any:
    """Return an evenly strided sample of a large tensor or array. A small one is returned unchanged."""
    if numbers.nbytes <= LARGE:
        return numbers
    left, steps = SAMPLES, []
    for k, size in enumerate(numbers.shape):
        step = -(-size // max(1, round(left ** (1 / (numbers.ndim - k)))))
        steps.append(slice(None, None, step))
        left = max(1, left // -(-size // step))
    return numbers[tuple(steps)]
