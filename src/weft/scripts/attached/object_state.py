"""Reads and restores one object of a script: a module, a generator, a copy of the weights or one with a state_dict."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import KeyPath, tree_leaves_with_path, tree_map_only, tree_map_with_path

from weft.engine.attributes.changes import ChangeCodec
from weft.engine.attributes.extra_state import load_extra_state, with_extra_state
from weft.engine.attributes.snapshots import ValueSnapshot, take_snapshots
from weft.engine.inspection.fingerprints import fingerprint, is_freed, local_part
from weft.engine.inspection.object_parts import CONTAINERS, children_of, has_state_dict, refill
from weft.engine.inspection.rng_state import generator_state, set_generator_state
from weft.engine.model.saved_tensors import place_like
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import encode
from weft.scripts.attached.script_state import is_generator, search
from weft.scripts.checksums import checksum_of_samples
from weft.scripts.script_model import parameters_of


def is_sharded(value: Any) -> bool:
    return isinstance(value, Tensor) and hasattr(value, "placements")


def address_of(tensor: Tensor) -> int:
    """Return a number that is equal for aliases of a tensor."""
    part = local_part(tensor)
    is_dense = type(part) in (Tensor, nn.Parameter) and part.layout is torch.strided
    return (is_dense and part.data_ptr()) or id(tensor)


def numbers_of(owner: Any) -> dict[str, Any]:
    """Return the public attributes of ``owner`` that are numbers, such as the step count of a weight average."""
    attributes = getattr(owner, "__dict__", {})
    return {key: each for key, each in attributes.items() if type(each) in (int, float) and not key.startswith("_")}


class AttributeCodec(ChangeCodec):
    """A codec that stores all attributes of nested objects, which the resumed script has created again."""

    def encode(self, value: Any, was: ValueSnapshot | None, now: ValueSnapshot, path: str) -> Any:
        if type(value) not in CONTAINERS.values():
            was = ValueSnapshot(now.kind, "not a value's content", {})
        return super().encode(value, was, now, path)


class ObjectCodec:
    """Converts objects to checkpoint state and back. It leaves out whatever they share with the prepared ``model``.

    The state holds unsharded tensors, so it loads under any pattern.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self.device = device
        self._model_tensors = dict([*model.named_parameters(), *model.named_buffers()])
        gradients = [p.grad for p in model.parameters() if p.grad is not None]
        self._shared = set(map(address_of, [*self._model_tensors.values(), *gradients]))

    def _is_own(self, tensor: Tensor) -> bool:
        is_readable = not (tensor.is_meta or nn.parameter.is_lazy(tensor) or is_freed(tensor))
        return is_readable and address_of(tensor) not in self._shared

    def own_tensors(self, value: Any) -> dict[Any, Tensor]:
        """Return the tensors of a module or a container, or those that an optimizer updates."""
        return {key: each for key, each in _tensors_of(value).items() if self._is_own(each)}

    def contents(self, value: Any) -> tuple[list[Tensor], list[Any]]:
        """Return the tensors and the numbers in ``value``. Unlike ``state_dict()``, this never communicates."""
        if is_generator(value):
            return [], [generator_state(value)]
        if isinstance(value, nn.Module | dict | list):
            return list(self.own_tensors(value).values()), []
        root = [value.param_groups, list(value.state.values())] if isinstance(value, Optimizer) else value
        parts = [part for _, part in search(root, lambda part: isinstance(part, Tensor | int | float))]
        tensors = [each for each in parts if isinstance(each, Tensor) and self._is_own(each)]
        return tensors, [each for each in parts if not isinstance(each, Tensor)]

    def fingerprint(self, value: Any) -> str:
        """Return a digest that shows changes to ``value``, from a sample of each tensor and its count of writes."""
        tensors, numbers = self.contents(value)
        versions = [each._version for each in tensors if not each.is_inference()]
        return fingerprint([checksum_of_samples(map(local_part, tensors)), versions, numbers])

    def state_of(self, name: str, value: Any) -> dict[str, Any]:
        """Return the state of ``value``. If it has sharded tensors, all workers must call this together.

        Raises:
            CheckpointError: If a checkpoint cannot hold the state.
        """
        if is_generator(value):
            return {"generator": generator_state(value)}
        tensors = self.own_tensors(value)
        state: dict[str, Any] = {"tensors": {key: each.detach() for key, each in tensors.items()}}
        is_whole = isinstance(value, dict | list) and set(tensors) == set(children_of(value))
        if is_whole and not any(map(is_sharded, tensors.values())):
            state["container"] = [isinstance(value, dict), all(each.is_cpu for each in tensors.values())]
        if isinstance(value, nn.Module):
            state["extra"] = {key: each.get_extra_state() for key, each in with_extra_state(value)}
        if isinstance(value, LRScheduler):  # creating one resets these
            groups = value.optimizer.param_groups
            state["groups"] = [{key: each for key, each in group.items() if key != "params"} for group in groups]
        if getattr(type(value), "state_dict", nn.Module.state_dict) is not nn.Module.state_dict:
            state |= self._declared_state(name, value)
        state = _gathered(state)
        encode(name, state)
        return state

    def _declared_state(self, name: str, value: Any) -> dict[str, Any]:
        """Return the object's ``state_dict()``, or its attributes if that cannot be saved or loaded."""
        if has_state_dict(value):
            with contextlib.suppress(CheckpointError, TypeError, NotImplementedError):
                declared = _gathered(value.state_dict())
                encode(name, declared)
                return {"state_dict": declared}
        codec = AttributeCodec(self._model_tensors, self.device)
        attributes = dict(children_of(value))
        now = take_snapshots({name: attributes}, codec.tensor_names)[name]
        changes, lost = codec.encode_root(attributes, ValueSnapshot(dict), now, name)
        if lost:
            raise CheckpointError(f"a checkpoint cannot hold {lost[0]}")
        return {"attributes": changes}

    @torch.no_grad()
    def restore(self, value: Any, state: Mapping[str, Any]) -> None:
        """Load the result of ``state_of`` into ``value``, in place. Raises an error if it does not fit."""
        if "generator" in state:
            set_generator_state(value, state["generator"])
            return
        if "state_dict" in state:
            value.load_state_dict(self._placed(state["state_dict"], value.state_dict()))
        for key, change in state.get("attributes", ()):
            AttributeCodec(self._model_tensors, self.device).apply_to_child(value, key, change)
        if state.get("extra"):
            load_extra_state(value, place_like(state["extra"], {}, self.device))
        if "groups" in state:
            for group, saved in zip(value.optimizer.param_groups, state["groups"], strict=True):
                group.update(saved)

        current = _tensors_of(value)
        for key, saved in state["tensors"].items():
            if key not in current:
                raise CheckpointError(f"it has no tensor {key!r}")
            tensor = current[key]
            if tensor.shape != saved.shape:
                raise CheckpointError(f"its tensor {key!r} has shape {tuple(tensor.shape)}, not {tuple(saved.shape)}")
            if self._is_own(tensor):  # through .data, because `sharded` watches a copy of the model for writes
                local_part(tensor).data.copy_(local_part(_sharded_like(saved, tensor)))

    def rebuilt(self, empty: Any, state: Mapping[str, Any]) -> Any:
        """Return the saved list or dict of tensors, in the container ``empty`` unless that is None."""
        is_dict, is_on_cpu = state["container"]
        tensors = {
            key: each.to("cpu" if is_on_cpu else self.device, copy=True) for key, each in state["tensors"].items()
        }
        if empty is None:
            return tensors if is_dict else list(tensors.values())
        if is_dict:
            empty.update(tensors)
        else:
            refill(empty, tensors.values())
        return empty

    def _placed(self, saved: Any, current: Any) -> Any:
        """Return a copy of ``saved`` whose tensors are sharded and placed like those in ``current``."""
        replaced = dict(tree_leaves_with_path(current))

        def shard(path: KeyPath, leaf: Any) -> Any:
            return _sharded_like(leaf, replaced.get(path)).clone() if isinstance(leaf, Tensor) else leaf

        return tree_map_with_path(shard, place_like(saved, current, self.device))


def _tensors_of(value: Any) -> Mapping[Any, Tensor]:
    if isinstance(value, nn.Module):
        return dict([*value.named_parameters(), *value.named_buffers()])
    if isinstance(value, Optimizer):
        return dict(enumerate(parameters_of(value)))
    if isinstance(value, dict | list):  # a dict's keys may be objects, such as the parameters
        items = enumerate(children_of(value).items())
        return {key if type(key) is str else number: each for number, (key, each) in items}
    return {}


def _gathered(state: Any) -> Any:
    return tree_map_only(Tensor, lambda each: each.full_tensor().cpu() if is_sharded(each) else each, state)


def _sharded_like(tensor: Tensor, like: Any) -> Tensor:
    if not is_sharded(like):
        return tensor
    from weft.patterns.model_parallel.dtensors import distributed_like  # importing DTensor is slow

    return distributed_like(tensor.to(like.device), like)
