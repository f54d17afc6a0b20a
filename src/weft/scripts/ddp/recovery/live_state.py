"""The state of a script's objects in memory, independent of what the framework's checkpoint holds of it.

It has the parameters and buffers of every module that the trainer can reach, the optimizers, and the attributes that
have changed since the call began. The search enters the script's own objects, but only known objects of libraries.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import cached_property, partial
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from weft.engine.attributes.changes import ChangeCodec, NotSaved
from weft.engine.attributes.snapshots import NO_STATE, SAVED, STATE_DICT, UNSEEN, ValueSnapshot, take_snapshots
from weft.engine.checks.restored_state import verify_optimizer, verify_weights
from weft.engine.inspection.fingerprints import LARGE, fingerprint, sampled, short_digest
from weft.engine.inspection.object_parts import COLLECTIONS, CONTAINERS, PLAIN, assign, children_of, has_state_dict
from weft.engine.inspection.reach import named_globals
from weft.engine.inspection.traversal import ATOMS, MAX_ITEMS, SEARCHED_TYPES, Node, is_opaque, path_of
from weft.engine.optimizers.state_dtypes import adopt_dtypes, load_exactly
from weft.engine.optimizers.tensor_subclasses import flatten_subclasses
from weft.errors import CheckpointError
from weft.resilience.checkpoint import materialize
from weft.resilience.checkpoint.state import NAME_OF, encode
from weft.scripts.ddp.recovery.framework import Framework
from weft.scripts.ddp.recovery.inspection import Inspection, describe_error
from weft.utils.name_lists import abbreviate_names
from weft.utils.tracebacks import is_library
from weft.verification import Check, Verifier

MODEL = "model"
GLOBALS = "globals of "
#: The packages whose objects are searched only if the framework names them.
FRAMEWORKS = frozenset({"torch", "transformers", "accelerate", "lightning", "pytorch_lightning", "lightning_fabric"})
NOTHING = ValueSnapshot(NO_STATE)
TIMESTAMP = 1e9  # a larger number may be the current time


class Leaf(NamedTuple):
    path: str
    holder: Any
    key: Any
    was: ValueSnapshot
    now: ValueSnapshot


class Survey:
    """The objects of a call at one moment.

    Attributes:
        tensors: The parameters and buffers by name. Those of the model have the names of its state dict.
        objects: The objects that may be keys of a dict, such as evaluators, by path.
        wrappers: The paths that refer to the framework's wrapper around the model. Each start creates its own.
    """

    def __init__(self, framework: Framework, inspection: Inspection) -> None:
        self.framework = framework
        self.inspection = inspection
        self.objects: dict[str, Any] = {}
        self.wrappers: set[str] = set()
        model = framework.model
        self.roots: dict[str, Any] = dict(model.named_modules(prefix=MODEL))
        self.roots |= {name: root for name, root in framework.roots().items() if root is not None}
        self._packages = {_package_of(root) for root in self.roots.values()} - FRAMEWORKS
        self._root_ids = set(map(id, self.roots.values()))
        self._globals: dict[int, set[str]] = {}
        with inspection.of("the global variables"):
            self._add_globals()
        self.tensors = dict([*model.named_parameters(), *model.named_buffers()])
        self.names = {id(tensor): name for name, tensor in self.tensors.items()}
        self._unreadable: set[str] = set()
        self._root = ""  # the one that is being inspected
        self.snapshots = self._take_snapshots()

    def _take_snapshots(self) -> dict[str, ValueSnapshot]:
        """Start over without each root that raises an error, so that the others are still saved."""
        while True:
            try:
                return take_snapshots(self.roots, {}, inspect=self._inspect)
            except Exception as error:
                if self._root in self._unreadable:
                    raise
                self._unreadable.add(self._root)
                self.inspection.fail(self._root, describe_error(error))

    def _add_globals(self) -> None:
        """Add the global variables that the methods of the script's classes name."""
        kinds = dict.fromkeys(kind for root in self.roots.values() for kind in type(root).__mro__)
        for method in [*(each for kind in kinds for each in vars(kind).values()), *self.roots.values()]:
            if type(method) is not FunctionType:
                continue
            for variables, name, _ in named_globals(method):
                self.roots[f"{GLOBALS}{variables.get('__name__')}"] = variables
                self._globals.setdefault(id(variables), set()).add(name)

    def _inspect(self, node: Node) -> ValueSnapshot | Mapping[Any, Any] | None:
        value = node.value
        self._root = node.keys[0]
        if self._root in self._unreadable:
            return ValueSnapshot(UNSEEN)
        if isinstance(value, nn.Module) and value is self.framework.wrapper:
            self.wrappers.add(_readable(node.keys))
            return NOTHING
        if isinstance(value, Tensor):
            return self._inspect_tensor(node)
        if id(value) in self._globals:
            return {name: value[name] for name in sorted(self._globals[id(value)])}
        if _is_library_function(value) or (isinstance(value, MethodType) and id(value.__self__) in self._root_ids):
            return NOTHING
        if type(value) is tuple and len(value) <= MAX_ITEMS:  # equal tuples are often one object
            return dict(enumerate(value))
        if isinstance(value, dict) and next(iter(value), None) in self._root_ids:  # a cache of this process
            return NOTHING
        if isinstance(value, dict) and len(value) <= MAX_ITEMS and not isinstance(next(iter(value), None), ATOMS):
            self.objects |= {f"key {number} of {node.path}": key for number, key in enumerate(value)}
        if isinstance(value, (*ATOMS, Enum)):
            return None
        return self._inspect_object(node)

    def _inspect_object(self, node: Node) -> ValueSnapshot | Mapping[Any, Any] | None:
        """Return the parts of an object to search, ``NOTHING`` to skip it, or None for the default treatment."""
        value = node.value
        if (parts := self.framework.parts(value)) is not None:
            return parts
        if isinstance(value, DistributedDataParallel):
            return {"_modules": value._modules}
        if _is_sharded(value):
            return {}
        if isinstance(value, Optimizer) and node.depth == 0:
            return {key: part for key, part in children_of(value).items() if key != "param_groups"}
        if is_opaque(value) or isinstance(value, (*SEARCHED_TYPES, nn.Module)) or has_state_dict(value):
            return None
        self.objects[node.path] = value
        return None if node.depth == 0 or self._is_searched(value) else NOTHING

    def _inspect_tensor(self, node: Node) -> ValueSnapshot:
        tensor = node.value
        if id(tensor) not in self.names and node.keys[-2:-1] in (("_parameters",), ("_buffers",)):
            name = "/" + _readable(node.keys)
            self.tensors[name] = tensor
            self.names[id(tensor)] = name
        if id(tensor) in self.names:
            return ValueSnapshot(SAVED, self.names[id(tensor)])
        if not is_storable(tensor):
            return NOTHING
        version = tensor._version if tensor.nbytes > LARGE and not tensor.is_inference() else 0
        return ValueSnapshot(Tensor, (fingerprint(sampled(tensor.detach())), version))

    def _is_searched(self, value: Any) -> bool:
        kind = type(value)
        file = getattr(sys.modules.get(kind.__module__), "__file__", "") or ""
        is_scripts = bool(file) and not is_library(file)
        return is_scripts or _package_of(value) in {"__main__", *self._packages} or kind.__name__.endswith("Config")

    def _name_of_key(self, key: Any) -> Any:
        """Replace a tensor, or its ``id``, with its name."""
        if isinstance(key, Tensor):
            return self.names.get(id(key), "tensor")
        return self.names.get(key, key)

    def leaves(self, baseline: Survey) -> Iterator[Leaf]:
        """Yield the values that have no searched parts, each with its snapshot in ``baseline``."""

        def walk(
            holder: Any, keys: tuple[Any, ...], value: Any, was: ValueSnapshot, now: ValueSnapshot
        ) -> Iterator[Leaf]:
            if now.kind == UNSEEN and not (issubclass(type(value), COLLECTIONS) and len(value) > MAX_ITEMS):
                self.inspection.fail(_readable(keys), "it raises an error or exceeds the limits of the search")
            if now.parts is None and now.kind not in (NO_STATE, SAVED):
                yield Leaf(_readable(tuple(map(self._name_of_key, keys))), holder, keys[-1], was, now)
            if len(now.parts or ()) > MAX_ITEMS and was == now:  # data
                return
            values = children_of(value) if now.parts else {}
            for key, part in (now.parts or {}).items():
                before = (was.parts or {}).get(key, NOTHING)
                yield from walk(value, (*keys, key), values[key], before, part)

        for name, now in self.snapshots.items():
            with self.inspection.of(name):
                yield from walk(None, (name,), self.roots[name], baseline.snapshots.get(name, NOTHING), now)


class LateObjects(ChangeCodec):
    """A codec that also encodes the objects that hooks create, because these hooks run again before a restore.

    Args:
        objects: What every start of the script creates, by path. As the key of a dict, it is stored as that path.
    """

    def __init__(self, tensors: Mapping[str, Tensor], device: torch.device, objects: Mapping[str, Any]) -> None:
        super().__init__(tensors, device)
        self.objects = objects
        self._paths = {id(each): path for path, each in objects.items() if _has_identity(each)}

    def _encode_key(self, key: Any, path: str) -> list[Any]:
        return ["object", self._paths[id(key)]] if id(key) in self._paths else super()._encode_key(key, path)

    def _decode_key(self, kind: str, key: Any) -> Any:
        return self.objects[key] if kind == "object" else super()._decode_key(kind, key)

    def encode(self, value: Any, was: ValueSnapshot | None, now: ValueSnapshot, path: str) -> Any:
        is_new = was is None or was.kind != now.kind
        if is_new and now.kind != UNSEEN and type(value) not in CONTAINERS.values():
            was = ValueSnapshot(now.kind, None, {})
        try:
            change = super().encode(value, was, now, path)
        except NotSaved:
            raise
        except Exception as error:  # the other attributes of its root are still saved
            raise NotSaved(f"{path} ({describe_error(error)})") from error
        return _without_numpy(change) if now.kind == STATE_DICT else change

    def apply(self, value: Any, kind: str, saved: Any, *more: Any) -> Any:
        if kind == "tensor" and isinstance(value, Tensor) and _address(value) in self._addresses:
            value = None  # it aliases a parameter until the first forward pass, as with spectral_norm
        return super().apply(value, kind, saved, *more)

    @cached_property
    def _addresses(self) -> set[int]:
        return set(map(_address, self.tensors.values()))

    def _apply_to_parts(self, value: Any, type_name: str, changes: Any, removed: Any) -> Any:
        if type(value).__name__ != type_name and type_name not in CONTAINERS:
            raise NotSaved
        return super()._apply_to_parts(value, type_name, changes, removed)


class LiveState:
    """Saves and restores the objects of one call. Create it before the framework changes any of them."""

    def __init__(self, framework: Framework, verifier: Verifier) -> None:
        self.framework = framework
        self.verifier = verifier
        self.inspection = Inspection(verifier, Check.RESTORED_ATTRIBUTES)
        self.reset_baseline()

    def reset_baseline(self) -> None:
        """Treat the current attributes as those that every start of the script creates."""
        self.baseline = Survey(self.framework, self.inspection)

    def hints(self) -> dict[str, str]:
        """Return digests of the initial weights, and of the plain values that cannot be a time or a path."""
        leaves = [leaf for leaf in self.baseline.leaves(self.baseline) if not leaf.path.startswith(GLOBALS)]
        leaves = [leaf for leaf in leaves if not leaf.path.endswith(("_dir", "dirpath", "run_name"))]
        values = [_plain_value(leaf.now) for leaf in leaves if leaf.now.kind in PLAIN]
        numbers = [each for each in values if isinstance(each, int | float) and abs(each) < TIMESTAMP]
        words = [each for each in values if isinstance(each, str) and each.replace("_", "").isalpha()]
        weights = [sampled(p.detach()) for p in self.framework.model.parameters() if is_storable(p)]
        return {"attributes": short_digest([numbers, words]), "initial weights": short_digest(weights)}

    def state(self) -> dict[str, Any]:
        survey = Survey(self.framework, self.inspection)
        codec = self._codec(survey.tensors)
        changes = {}
        lost: list[str] = []
        for name, now in survey.snapshots.items():
            was = self.baseline.snapshots.get(name, NOTHING)
            with self.inspection.of(name):
                if was != now:
                    changes[name], unsaved = codec.encode_root(survey.roots[name], was, now, name)
                    lost += unsaved
        storable = {name: tensor for name, tensor in survey.tensors.items() if is_storable(tensor)}
        trained = [name for name, tensor in survey.tensors.items() if tensor.requires_grad]
        optimizers = [_optimizer_state(each, survey.names) for each in self.framework.optimizers]
        return {
            "model": storable,
            "parameters": [name for name, tensor in storable.items() if isinstance(tensor, nn.Parameter)],
            "trained": trained,
            "optimizers": optimizers,
            "has_all_tensors": storable.keys() >= set(trained) and None not in optimizers,
            "attributes": changes,
            "digests": [[path, digest] for path, digest in self._digests(survey).items()],
            "lost": lost,
            "not_inspected": list(self.inspection.failures.items()),
            "wrappers": sorted(survey.wrappers),
        }

    def _digests(self, survey: Survey) -> dict[str, Any]:
        """Return what a restore must reproduce: all tensors, and all other values that have changed."""
        digests = {}
        for leaf in survey.leaves(self.baseline):
            if leaf.now.kind is Tensor:
                digests[leaf.path] = leaf.now.content[0]
            elif leaf.now != leaf.was and leaf.now.kind != UNSEEN:
                content = leaf.now.content if leaf.now.kind is str else short_digest(leaf.now.content)
                digests[leaf.path] = "" if leaf.now.kind == STATE_DICT else content
        return digests

    def _codec(self, tensors: Mapping[str, Tensor]) -> ChangeCodec:
        device = next((p.device for p in self.framework.model.parameters()), torch.device("cpu"))
        return LateObjects(tensors, device, self.baseline.objects)

    @torch.no_grad()
    def load_weights(self, saved: Mapping[str, Any]) -> Survey:
        """Load those of the saved parameters and buffers that exist."""
        _repeat_pruning(self.framework.model, saved["model"])
        survey = Survey(self.framework, self.inspection)
        for name, stored in saved["model"].items():
            tensor = survey.tensors.get(name)
            if tensor is None or not is_storable(tensor):
                continue
            if (tensor.shape, tensor.dtype) == (stored.shape, stored.dtype):
                tensor.copy_(stored.read())
            elif tensor.shape == stored.shape or not isinstance(tensor, nn.Parameter):
                tensor.data = stored.read().to(tensor.device)
        return survey

    @torch.no_grad()
    def load(self, saved: Mapping[str, Any], rename: Callable[[str], str]) -> list[str]:
        """Restore and verify everything, with ``rename`` applied to all strings. Return the paths of what differs.

        Raises:
            CheckpointError: If the model's weights differ from the saved ones.
        """
        for subject, reason in saved.get("not_inspected", ()):
            self.inspection.fail(subject, reason)
        survey = self.load_weights(saved)
        parameters = set(saved["parameters"])
        storable = {name for name, p in self.framework.model.named_parameters() if is_storable(p)}
        if unmatched := storable ^ {name for name in parameters if not name.startswith("/")}:
            raise CheckpointError(
                f"The model and its checkpoint do not both have {abbreviate_names(sorted(unmatched))}, so training "
                "would not continue from the saved model. Create all parameters before training, or use --restarts "
                "with the script's own checkpoints."
            )
        trained = set(saved["trained"])
        for name in parameters & survey.tensors.keys():
            survey.tensors[name].requires_grad_(name in trained)

        # The attributes include the dicts of buffers, so this also registers the buffers that training has added.
        codec = self._codec(survey.tensors)
        added = saved["model"].keys() - survey.tensors.keys() - parameters
        codec.tensors = survey.tensors | {name: saved["model"][name].read().to(codec.device) for name in added}
        differing = list(saved["lost"])
        self._reset_plain_values(survey)
        for name, changes in tree_map_only(str, rename, materialize(saved["attributes"])).items():
            if name not in survey.roots:
                continue
            for key, change in changes:
                try:
                    codec.apply_to_root(survey.roots[name], key, change)
                except Exception:  # the object no longer exists, or rejects the change
                    differing.append(path_of((name, key)))

        # Creating or loading a scheduler may change the learning rate, so the optimizers come last.
        for optimizer, state in zip(self.framework.optimizers, saved["optimizers"], strict=False):
            if state is not None:
                loaded = _load_optimizer(optimizer, state, saved["model"], survey.tensors)
                with Inspection(self.verifier, Check.RESTORED_OPTIMIZER).of("the optimizer"):
                    verify_optimizer(self.verifier, _plain_state(optimizer), loaded)

        survey = Survey(self.framework, self.inspection)
        verify_weights(self.verifier, survey.tensors, saved["model"], saved["model"])
        differing += [name.lstrip("/") for name in saved["model"] if name not in survey.tensors]
        expected = dict(tree_map_only(str, rename, saved["digests"]))
        actual = self._digests(survey)
        differing += [path for path, digest in expected.items() if actual.get(path) != digest]
        return _outermost(differing)

    def _reset_plain_values(self, survey: Survey) -> None:
        """Undo what hooks have assigned since the call began. The checkpoint lists only values that had changed."""
        for leaf in survey.leaves(self.baseline):
            if leaf.now != leaf.was and leaf.was.kind in PLAIN and leaf.now.kind in PLAIN:
                with self.inspection.of(leaf.path):
                    assign(leaf.holder, leaf.key, _plain_value(leaf.was))


def is_storable(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
    is_supported = tensor.dtype in NAME_OF and tensor.dtype != torch.complex128  # safetensors lacks that one
    return is_plain and is_supported and not (tensor.is_meta or tensor.is_nested)


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if is_storable(tensor) else 0


def _has_identity(value: Any) -> bool:
    """Return True if a dict finds ``value`` by its identity, unlike a number or a tuple."""
    kind: Any = type(value)
    return value is not None and kind.__hash__ is object.__hash__


def _is_sharded(value: Any) -> bool:
    return isinstance(value, Optimizer) and hasattr(value, "consolidate_state_dict")


def _optimizer_state(optimizer: Optimizer, names: Mapping[int, str]) -> dict[str, Any] | None:
    """Return the state dict and the names of each group's parameters, or None if the framework must save it."""
    if _is_sharded(optimizer):
        return None
    state: dict[str, Any] = _plain_state(optimizer)
    try:
        encode("optimizer", state)
    except CheckpointError:
        return None
    return state | {"weft_names": [[names.get(id(p)) for p in group["params"]] for group in optimizer.param_groups]}


def _load_optimizer(
    optimizer: Optimizer, saved: Mapping[str, Any], weights: Mapping[str, Any], tensors: Mapping[str, Tensor]
) -> dict[str, Any]:
    """Load and return the ``saved`` state. ``weights`` and ``tensors`` are the saved and the live tensors by name."""
    state = dict(materialize(saved))
    groups = state.pop("weft_names")
    if all(name in tensors for group in groups for name in group):  # a hook may have added groups
        earlier = [*optimizer.param_groups, *[optimizer.defaults] * len(groups)]
        optimizer.param_groups[:] = [
            group | {"params": [tensors[name] for name in names]} for group, names in zip(earlier, groups, strict=False)
        ]
        names = dict(enumerate(name for group in groups for name in group))
        params = {index: tensors[name] for index, name in names.items()}
        adopt_dtypes(state, {index: weights.get(name) for index, name in names.items()}, optimizer, params)
    load_exactly(optimizer, state)
    return state


def _repeat_pruning(model: nn.Module, saved: Mapping[str, Any]) -> None:
    """Add the masks that ``torch.nn.utils.prune`` has added during training."""
    for name, _ in list(model.named_parameters()):
        if f"{name}_orig" in saved and f"{name}_mask" in saved:
            owner, _, attribute = name.rpartition(".")
            prune.identity(model.get_submodule(owner), attribute)


def _is_library_function(value: Any) -> bool:
    if not isinstance(value, FunctionType | MethodType | partial):
        return False
    code = getattr(getattr(value, "func", value), "__code__", None)
    return code is None or is_library(code.co_filename)


def _plain_state(optimizer: Optimizer) -> Any:
    return _without_numpy(flatten_subclasses(optimizer.state_dict()))


def _without_numpy(state: Any) -> Any:
    return tree_map_only(np.generic, lambda number: number.item(), state)


def _plain_value(snapshot: ValueSnapshot) -> Any:
    return float(snapshot.content) if snapshot.kind is float else snapshot.content


def _package_of(value: Any) -> str:
    return str(type(value).__module__).partition(".")[0]


def _readable(keys: tuple[Any, ...]) -> str:
    return path_of(tuple(key for key in keys if key not in ("_modules", "_parameters", "_buffers")))


def _outermost(paths: list[str]) -> list[str]:
    """Return ``paths`` without those that are inside an earlier one. A path may be followed by a remark."""
    kept: dict[str, str] = {}
    for text in paths:
        parts = text.partition(" (")[0].split(".")
        if not any(".".join(parts[: end + 1]) in kept for end in range(len(parts))):
            kept[".".join(parts)] = text
    return list(kept.values())
