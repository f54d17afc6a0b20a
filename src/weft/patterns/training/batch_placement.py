"""A batch on its way from ``collate`` to the task: it goes to the device, its tensors get their type, and it is noted of how many examples it was made.

Containers keep their kind: subclasses of dict, dataclasses, named tuples and simple objects come out as what they were, with other tensors in them.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from weft.patterns.facts import Casting
from weft.task import MADE_OF, OTHERS, examples_of

MOST_PLACES = 8  # of a list: what comes later has the name of the last of these, for a list may be as long as the batch


def dtype_of(casting: Casting) -> torch.dtype:
    return cast(torch.dtype, getattr(torch, casting.dtype))


class Placing:
    """Called with a batch and the number of its examples."""

    def __init__(self, device: torch.device, casting: Casting) -> None:
        self.device, self.dtype, self.kept = device, dtype_of(casting), frozenset(casting.inputs)
        self._newest: Any = None  # of the batches without a tensor

    def __call__(self, batch: Any, examples: int) -> Any:
        placed = self._place(batch, "", (examples, isinstance(batch, Tensor)))
        if examples_of(placed) != examples:
            self._note(placed, examples)
        return placed

    def tensor(self, tensor: Tensor, name: str) -> Tensor:
        is_cast = tensor.is_floating_point() and name not in self.kept
        return tensor.to(self.device, self.dtype if is_cast else tensor.dtype)

    def _place(self, value: Any, name: str, made_of: tuple[int, bool]) -> Any:
        if isinstance(value, Tensor):
            placed = self.tensor(value, name)
            if getattr(placed, MADE_OF, made_of) != made_of:  # the task puts it into several batches
                placed = placed.detach()
            setattr(placed, MADE_OF, made_of)
            return placed
        if isinstance(value, PackedSequence):
            moved = cast(Any, value).to(device=self.device)
            return moved._replace(data=self._place(moved.data, joined(name, "data"), made_of))
        if type(value) is dict:
            return {key: self._place(part, joined(name, key), made_of) for key, part in value.items()}
        if isinstance(value, tuple) and hasattr(value, "_fields"):
            return type(value)(*(self._place(p, joined(name, k), made_of) for k, p in zip(value._fields, value)))
        if isinstance(value, list | tuple):
            names = (joined(name, place_in(k)) for k in range(len(value)))
            return type(value)(self._place(part, own, made_of) for part, own in zip(value, names))
        return self._with(value, {k: self._place(v, joined(name, k), made_of) for k, v in held(value).items()})

    def _with(self, value: Any, parts: Mapping[Any, Any]) -> Any:
        """A copy with these parts; what holds none is itself, moved if it can be."""
        if not parts:
            moves = self.device.type != "cpu" and not isinstance(value, type) and callable(getattr(value, "to", None))
            return value.to(self.device) if moves else value
        made = copy.copy(value)
        if isinstance(value, Mapping):
            if getattr(value, "__dict__", None) is value:  # its keys are its attributes
                made.__dict__ = made
            for key, part in parts.items():
                made[key] = part
        else:
            for key, part in parts.items():
                object.__setattr__(made, key, part)  # of frozen dataclasses, too
        return made

    def _note(self, batch: Any, examples: int) -> None:
        """Record the number of examples in a batch that has no tensor to carry it.

        A batch that cannot be weakly referenced, such as a plain list of strings, is remembered until the next one.
        """
        key = id(batch)
        try:
            OTHERS[key] = weakref.ref(batch, lambda _: OTHERS.pop(key, None)), examples
        except TypeError:
            OTHERS.pop(id(self._newest), None)
            self._newest, me = batch, weakref.ref(self)
            OTHERS[key] = (lambda: getattr(me(), "_newest", None)), examples


def place_in(k: int) -> str:
    """The name of a list's item."""
    return str(min(k, MOST_PLACES - 1))


def joined(name: str, key: Any) -> str:
    return f"{name}.{key}" if name else str(key)


def tensors_in(value: Any, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """With the names of their places."""
    if isinstance(value, Tensor):
        yield name, value
    elif isinstance(value, PackedSequence):
        yield name, value.data
    else:
        is_list = isinstance(value, list | tuple)
        for key, part in ((place_in(k), part) for k, part in enumerate(value)) if is_list else held(value).items():
            yield from tensors_in(part, joined(name, key))


def held(value: Any) -> dict[Any, Any]:
    """What is to be placed in a mapping, a dataclass, or an object whose attributes are tensors."""
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, type | nn.Module):
        return {}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value) if hasattr(value, field.name)}
    return {key: part for key, part in getattr(value, "__dict__", {}).items() if isinstance(part, Tensor)}


def place_model(model: nn.Module, device: torch.device | None, casting: Casting) -> nn.Module:
    """On the device (None: where it is), with its numbers in their type."""
    dtype = dtype_of(casting)
    kept = {id(t) for n, t in (*model.named_parameters(), *model.named_buffers()) if n in casting.model}

    def placed(tensor: Tensor) -> Tensor:
        is_cast = tensor.is_floating_point() and id(tensor) not in kept
        return tensor.to(device, dtype if is_cast else tensor.dtype)

    model._apply(placed)
    enter_training(model)
    return model


def enter_training(model: nn.Module) -> None:
    """As a training loop's ``model.train()``, for modules that have a method of their own for it: one may keep its norms in eval mode. What the task has put into
    eval mode stays there."""
    modes = [(module, module.training) for module in model.modules()]
    if any(type(module).train is not nn.Module.train for module, _ in modes):
        model.train(model.training)
        set_modes([(module, mode) for module, mode in modes if not mode])


def set_modes(modes: Iterable[tuple[nn.Module, bool]]) -> None:
    """Set each module's training mode; outer modules must come first.

    A module that overrides ``train``, for example to unmerge adapters from its weights, has that method called.
    """
    for module, mode in modes:
        if module.training == mode:
            continue
        if type(module).train is nn.Module.train:
            module.training = mode
        else:
            module.train(mode)
