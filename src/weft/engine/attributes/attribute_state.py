"""Tracking of training state that no state_dict covers, such as counters, weight averages or slow weights.

The plain attributes of the task, the model, the optimizer and their hooks are compared with a snapshot taken after
construction. A resumed run constructs the objects again and then applies the saved changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from weft.engine.attributes.changes import ChangeCodec
from weft.engine.attributes.snapshots import NO_STATE, SHARDED, ValueSnapshot, take_snapshots
from weft.engine.attributes.worker_attributes import INITIAL
from weft.engine.inspection.fingerprints import class_name, fingerprint, short_digest
from weft.engine.inspection.hooks import own_hooks_of
from weft.engine.inspection.object_parts import children_of
from weft.engine.inspection.traversal import Node, is_opaque, path_of
from weft.engine.model.running_buffers import saved_buffers
from weft.engine.optimizers.optimizer_state import inner_optimizers
from weft.task import Task

FROZEN = "frozen parameters"
REQUIRES_GRAD = "requires_grad"  # the root of the saved flags that training has changed, by parameter


class Location(NamedTuple):
    path: str
    holder: Any  # the object whose ``children_of`` contains the value
    key: Any

    @property
    def value(self) -> Any:
        return children_of(self.holder).get(self.key)


class AttributeState:
    """Tracks changes to the plain attributes of a task, model and optimizer, so that checkpoints can include them.

    Create the tracker after the model and optimizer, but before loading a checkpoint.

    Args:
        has_declared_state: Whether the task has a ``state_dict``, so that most of its attributes are not saved here.
        device: Where the model computes. The default is the device of its first parameter.
        skips_model_state: Whether to ignore that a parameter or a persistent buffer has been replaced, as by FSDP.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        optimizer: Optimizer | None = None,
        schedule: LRScheduler | None = None,
        has_declared_state: bool = False,
        device: torch.device | None = None,
        skips_model_state: bool = False,
    ) -> None:
        self.optimizer = optimizer
        self.schedule = schedule
        self.params = dict(model.named_parameters())
        saved = saved_buffers(model)
        buffers = {name: buffer for name, buffer in model.named_buffers() if name in saved}
        device = device or next((p.device for p in model.parameters()), torch.device("cpu"))
        self.codec = ChangeCodec(self.params | buffers, device)
        self.roots = _roots(task, model, optimizer)
        self.optimizer_roots = [name for name, root in self.roots.items() if isinstance(root, Optimizer)]
        self._declared = task if has_declared_state else object()
        if has_declared_state:  # an object that the model also holds must belong to the model
            self.roots["self"] = self.roots.pop("self")
        self._skipped: set[tuple[str, ...]] = set()
        if skips_model_state:
            self._skipped = {(name, "_parameters") for name, _ in model.named_modules(prefix="model")}
            for name in saved:
                module, _, key = f"model.{name}".rpartition(".")
                self._skipped.add((module, "_buffers", key))
        self.baseline = self._snapshots()

    def _inspect(self, node: Node) -> ValueSnapshot | Mapping[Any, Any] | None:
        if node.depth == 0 and node.value is self._declared:
            return children_of(node.value)  # instead of its state_dict
        is_skipped = node.depth < 3 and isinstance(node.keys[-1], str) and node.keys in self._skipped
        return ValueSnapshot(NO_STATE) if is_skipped else None

    def _snapshots(self) -> dict[str, ValueSnapshot]:
        snapshots = take_snapshots(self.roots, self.codec.tensor_names, self.optimizer, self.schedule, self._inspect)
        frozen = [name for name, p in self.params.items() if not p.requires_grad]
        return snapshots | {FROZEN: ValueSnapshot(list, frozen)}

    def _initial_digests(self, paths: Iterable[str]) -> dict[str, str]:
        """Return a digest of these values after construction, by path. For a container, it covers only the type."""
        wanted = set(paths)
        holders = {path[:end] for path in wanted for end, character in enumerate(path) if character == "."}
        digests = {}
        pending = list(self.baseline.items())
        while pending:
            path, snapshot = pending.pop()
            if path in wanted:
                kind = getattr(snapshot.kind, "__name__", snapshot.kind)
                digests[path] = short_digest([kind, None if kind == SHARDED else snapshot.content])
            if path in holders:
                pending += [(path_of((path, key)), part) for key, part in (snapshot.parts or {}).items()]
        return digests

    def overridden(self, saved: Mapping[str, Any]) -> list[str]:
        """Return the paths of the values in ``saved`` that had another value after construction than they have now."""
        before = saved.get(INITIAL, {})
        now = self._initial_digests(before)
        return [path for path, digest in before.items() if now.get(path, digest) != digest]

    def changed(self) -> list[str]:
        """Return the paths of the attributes that have changed."""
        return [each.path for each in self.places()]

    def places(self) -> list[Location]:
        """Return the locations of the values that have changed since construction."""
        places: list[Location] = []
        for name, now in self._snapshots().items():
            places += _changed_locations(self.baseline[name], now, Location(name, self.roots, name))
        return places

    def changed_values(self) -> dict[str, str]:
        """Return a fingerprint of each changed attribute, by path. Only the class of a custom object is compared."""
        return {each.path: fingerprint(each.value, quick=True, default=class_name) for each in self.places()}

    def optimizer_tensors(self) -> list[str]:
        """Return the paths of tensors in attributes of the optimizer, whether or not they changed."""
        snapshots = self._snapshots()
        return [path for name in self.optimizer_roots for path in _tensor_paths(snapshots[name], name)]

    def state(self, task_keys: Collection[str] | None = None) -> tuple[dict[str, Any], list[str]]:
        """Return the changes to pass to ``load``, and a description of each changed value that cannot be saved.

        Args:
            task_keys: The only attributes of the task to include. The default is all of them.
        """
        state: dict[str, Any] = {}
        paths: list[str] = []
        lost: list[str] = []
        for name, now in self._snapshots().items():
            was = self.baseline[name]
            if name == "self" and task_keys is not None:
                was, now = (_with_parts(each, task_keys) for each in (was, now))
            if was == now:
                continue
            if name == FROZEN:
                changed = sorted({*was.content} ^ {*now.content})
                state[REQUIRES_GRAD] = [[param, self.params[param].requires_grad] for param in changed]
                continue
            paths += [place.path for place in _changed_locations(was, now, Location(name, self.roots, name))]
            changes, unsaved = self.codec.encode_root(self.roots[name], was, now, name)
            lost += unsaved
            if changes:
                state[name] = changes
        initial = self._initial_digests(paths)
        if state and initial:
            state[INITIAL] = {path: initial[path] for path in paths if path in initial}
        return state, lost

    @torch.no_grad()
    def load(self, saved: Mapping[str, Any]) -> None:
        """Apply the saved changes. Changes to objects that the task no longer creates are skipped."""
        for name, flag in saved.get(REQUIRES_GRAD, ()):
            if name in self.params:
                self.params[name].requires_grad_(flag)
        for name, changes in saved.items():
            if name not in self.roots:
                continue
            for key, change in changes:
                self.codec.apply_to_root(self.roots[name], key, change)


def _roots(task: Task, model: nn.Module, optimizer: Optimizer | None) -> dict[str, Any]:
    """Return the objects to search, under the names used in messages and checkpoints."""
    roots: dict[str, Any] = {"self": task}
    roots.update(model.named_modules(prefix="model"))
    optimizers = [] if optimizer is None else [optimizer, *inner_optimizers(optimizer)]
    for index, each in enumerate(optimizers):
        name = type(each).__name__
        roots[f"{name} {index}" if index else name] = each
    hooked: list[Any] = [*optimizers, *model.modules(), *model.parameters()]
    hooks = [hook for each in hooked for hook in own_hooks_of(each) if not is_opaque(hook)]
    for index, hook in enumerate(hooks):
        name = getattr(hook, "__name__", type(hook).__name__)
        roots[f"hook {index} ({name})"] = hook
    return roots


def _with_parts(snapshot: ValueSnapshot, keys: Collection[str]) -> ValueSnapshot:
    parts = {key: part for key, part in (snapshot.parts or {}).items() if key in keys}
    return ValueSnapshot(object, None, parts)


def _changed_locations(was: ValueSnapshot | None, now: ValueSnapshot, at: Location) -> Iterator[Location]:
    """Yield the locations of the values that changed between two snapshots of the object ``at``.

    For a container, the changed items are yielded instead of the container itself.
    """
    if was == now or now.kind == NO_STATE:
        return
    before = {} if was is None else was.parts
    if not now.parts or before is None:
        yield at
        return
    holder = at.value
    for key, snapshot in now.parts.items():
        child = Location(path_of((at.path, key)), holder, key)
        yield from _changed_locations(before.get(key), snapshot, child)


def _tensor_paths(snapshot: ValueSnapshot, *keys: Any) -> Iterator[str]:
    if snapshot.kind is Tensor:
        yield path_of(keys)
    for key, part in (snapshot.parts or {}).items():
        yield from _tensor_paths(part, *keys, key)
