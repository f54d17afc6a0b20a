"""Moves batches and models to the device and casts their tensors.

Each batch is also tagged with its number of examples. Containers keep their type, including dict subclasses,
dataclasses, named tuples and simple objects.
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
from torch.utils.weak import WeakIdKeyDictionary

from weft.engine.facts import Casting
from weft.engine.model.device_map import check_device_map
from weft.task_support.batch_size import EXAMPLE_COUNT_ATTR, TENSORLESS_BATCHES, recorded_examples

MAX_LIST_NAMES = 8  # later list items share the last name, because a list may be as long as the batch
#: Marks a tensor that Weft has pinned. A task may overwrite its own pinned tensors while the GPU is reading them.
STAGED_ATTR = "_weft_staged"
#: The host tensor behind each GPU tensor of the latest batch, possibly before its cast.
HOST_COPIES = WeakIdKeyDictionary()


def dtype_of(casting: Casting) -> torch.dtype:
    return cast(torch.dtype, getattr(torch, casting.dtype))


def requested_casting(dtype: str, model: nn.Module) -> Casting:
    """Return the casting for ``--dtype``. It covers complex tensors only if the model has complex parameters."""
    return Casting(dtype=dtype, casts_complex=any(p.is_complex() for p in model.parameters()))


def cast_dtype(tensor: Tensor, casting: Casting) -> torch.dtype:
    """Return the dtype that ``tensor`` gets unless it is exempt."""
    if casting.casts_complex and tensor.is_complex():
        return dtype_of(casting).to_complex()
    return dtype_of(casting) if tensor.is_floating_point() else tensor.dtype


class BatchPlacer:
    """A callable that moves and casts a batch, and tags it with its number of examples."""

    def __init__(self, device: torch.device, casting: Casting) -> None:
        self.device = device
        self.casting = casting
        self.kept = frozenset(casting.inputs)
        self._newest: Any = None  # the latest batch that has no tensors
        self._copies = torch.Stream(device) if device.type == "cuda" else None

    def __call__(self, batch: Any, examples: int) -> Any:
        if self._copies is not None:
            HOST_COPIES.clear()
        placed = self._place(batch, "", (examples, isinstance(batch, Tensor)))
        if recorded_examples(placed) != examples:
            self._record_count(placed, examples)
        return placed

    def tensor(self, tensor: Tensor, name: str) -> Tensor:
        dtype = tensor.dtype if name in self.kept else cast_dtype(tensor, self.casting)
        if self._copies is not None and is_plain_host_tensor(tensor):
            return self._prefetch(tensor, dtype, self._copies)
        return tensor.to(self.device, dtype)

    def _prefetch(self, tensor: Tensor, dtype: torch.dtype, copies: torch.Stream) -> Tensor:
        """Copy from pinned memory on a separate stream, while the GPU is still computing the previous step."""
        pinned = tensor
        if not (hasattr(tensor, STAGED_ATTR) and is_dense(tensor)):
            pinned = torch.empty_like(tensor, dtype=dtype, pin_memory=True).copy_(tensor)
        computes = torch.accelerator.current_stream(self.device)
        with copies:
            moved = pinned.to(self.device, non_blocking=True)
        computes.wait_stream(copies)
        moved.record_stream(computes)
        moved = moved.to(dtype)
        HOST_COPIES[moved] = pinned
        return moved

    def _place(self, value: Any, name: str, tag: tuple[int, bool]) -> Any:
        if isinstance(value, Tensor):
            placed = self.tensor(value, name)
            if getattr(placed, EXAMPLE_COUNT_ATTR, tag) != tag:  # the task reuses this tensor in several batches
                placed = placed.detach()
            setattr(placed, EXAMPLE_COUNT_ATTR, tag)
            return placed
        if isinstance(value, PackedSequence):
            moved = cast(Any, value).to(device=self.device)
            return moved._replace(data=self._place(moved.data, dotted_name(name, "data"), tag))
        if type(value) is dict:
            return {key: self._place(part, dotted_name(name, key), tag) for key, part in value.items()}
        if isinstance(value, tuple) and hasattr(value, "_fields"):
            return type(value)(*(self._place(p, dotted_name(name, k), tag) for k, p in zip(value._fields, value)))
        if isinstance(value, list | tuple):
            names = (dotted_name(name, item_name(k)) for k in range(len(value)))
            return type(value)(self._place(part, part_name, tag) for part, part_name in zip(value, names))
        return self._with(
            value, {k: self._place(v, dotted_name(name, k), tag) for k, v in placeable_fields(value).items()}
        )

    def _with(self, value: Any, parts: Mapping[Any, Any]) -> Any:
        """Replace the fields of ``value``. If it has none, move it to the device if it has a ``to`` method."""
        if not parts and self.device.type != "cpu" and not isinstance(value, type):
            if callable(getattr(value, "to", None)):
                return value.to(self.device)
        return replace_fields(value, parts)

    def _record_count(self, batch: Any, examples: int) -> None:
        """Record the number of examples in a global table, for a batch that has no tensor to store the number on.

        If the batch cannot be weakly referenced, such as a plain list of strings, the record lasts only until the next
        such batch.
        """
        key = id(batch)
        try:
            TENSORLESS_BATCHES[key] = weakref.ref(batch, lambda _: TENSORLESS_BATCHES.pop(key, None)), examples
        except TypeError:
            TENSORLESS_BATCHES.pop(id(self._newest), None)
            self._newest = batch
            weak_self = weakref.ref(self)
            TENSORLESS_BATCHES[key] = (lambda: getattr(weak_self(), "_newest", None)), examples


def is_plain_host_tensor(tensor: Tensor) -> bool:
    is_special = tensor.is_nested or tensor.is_quantized or tensor.requires_grad
    return type(tensor) is Tensor and tensor.is_cpu and tensor.layout == torch.strided and not is_special


def is_dense(tensor: Tensor) -> bool:
    """Return True if ``tensor`` has no gaps or overlaps. torch copies any other to a GPU through pageable memory."""
    return tensor.is_contiguous() or torch.empty_like(tensor, device="meta").stride() == tensor.stride()


def item_name(k: int) -> str:
    """Return the name of the ``k``-th item of a list, for use in a tensor's dotted path such as "images.0".

    The name is the index, capped at ``MAX_LIST_NAMES - 1``.
    """
    return str(min(k, MAX_LIST_NAMES - 1))


def dotted_name(name: str, key: Any) -> str:
    return f"{name}.{key}" if name else str(key)


def tensors_in(value: Any, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield (dotted path, tensor) for each tensor in ``value``."""
    if isinstance(value, Tensor):
        yield name, value
    elif isinstance(value, PackedSequence):
        yield name, value.data
    elif isinstance(value, list | tuple):
        for index, part in enumerate(value):
            yield from tensors_in(part, dotted_name(name, item_name(index)))
    else:
        for key, part in placeable_fields(value).items():
            yield from tensors_in(part, dotted_name(name, key))


def placeable_fields(value: Any) -> dict[Any, Any]:
    """Return the items of a mapping, the fields of a dataclass, or the tensor attributes of another object."""
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, type | nn.Module):
        return {}
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value) if hasattr(value, field.name)}
    return {key: part for key, part in getattr(value, "__dict__", {}).items() if isinstance(part, Tensor)}


def replace_fields(value: Any, parts: Mapping[Any, Any]) -> Any:
    """Return a shallow copy of ``value`` with its items or attributes replaced by ``parts``."""
    if not parts:
        return value
    result = copy.copy(value)
    if isinstance(value, Mapping):
        if getattr(value, "__dict__", None) is value:  # an attribute dict, whose keys are its attributes
            result.__dict__ = result
        for key, part in parts.items():
            result[key] = part
    else:
        for key, part in parts.items():
            object.__setattr__(result, key, part)  # also works on frozen dataclasses
    return result


def place_model(model: nn.Module, device: torch.device | None, casting: Casting) -> nn.Module:
    """Cast ``model``, move it to ``device`` unless that is None, and prepare it for training."""
    check_device_map(model)
    kept = {id(t) for n, t in (*model.named_parameters(), *model.named_buffers()) if n in casting.model}

    def placed(tensor: Tensor) -> Tensor:
        return tensor.to(device, tensor.dtype if id(tensor) in kept else cast_dtype(tensor, casting))

    model._apply(placed)
    enter_training(model)
    return model


def enter_training(model: nn.Module) -> None:
    """Call ``model.train`` once if any module overrides it, so that the override takes effect.

    A model may use such an override to keep its norm layers in eval mode. Modules that the task put in eval mode stay
    in eval mode.
    """
    modes = [(module, module.training) for module in model.modules()]
    if any(type(module).train is not nn.Module.train for module, _ in modes):
        model.train(model.training)
        set_modes([(module, mode) for module, mode in modes if not mode])


def set_modes(modes: Iterable[tuple[nn.Module, bool]]) -> None:
    """Set each module's training mode from (module, mode) pairs, which must list parents before their children.

    If a module overrides ``train``, for example to unmerge adapters from its weights, that method is called.
    """
    for module, mode in modes:
        if module.training == mode:
            continue
        if type(module).train is nn.Module.train:
            module.training = mode
        else:
            module.train(mode)
