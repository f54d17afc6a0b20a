"""Uniform read and write access, by key, to an object's attributes, items or closure variables."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import FunctionType, MethodType
from typing import Any, cast

import torch
from torch import Tensor, nn

PLAIN = (type(None), bool, int, float, str)
SEQUENCES = (list, tuple, deque, set, frozenset)
COLLECTIONS = (*SEQUENCES, dict, OrderedDict, Counter)
#: The container types that can be rebuilt, by name.
CONTAINERS = {kind.__name__: kind for kind in COLLECTIONS}
#: The optimizer attributes to skip: they are saved separately, or are internal to torch.
SKIPPED_OPTIMIZER_ATTRIBUTES = frozenset(
    {"state", "defaults", "_opt_called", "_warned_capturable_if_run_uncaptured", "_need_device_dtype_check_for_fused"}
)


def children_of(thing: Any) -> Mapping[Any, Any]:
    if isinstance(thing, dict):
        # A subclass may compute other values than it stores, as transformers' ACT2FN does.
        return thing if type(thing).__getitem__ is dict.__getitem__ else dict(thing.items())
    if isinstance(thing, SEQUENCES):
        return dict(enumerate(thing))
    if isinstance(thing, MethodType):
        return {"object": thing.__self__}
    if isinstance(thing, partial):
        return {"function": thing.func, **dict(enumerate(thing.args)), **thing.keywords}
    if isinstance(thing, FunctionType):
        defaults = {f"argument {k}": value for k, value in enumerate(thing.__defaults__ or ())}
        return dict(_closure_of(thing)) | defaults | vars(thing)
    attributes = dict(getattr(thing, "__dict__", {}))
    attributes |= {name: getattr(thing, name) for name in _slots_of(thing) if hasattr(thing, name)}
    if isinstance(thing, torch.optim.Optimizer):
        attributes = {key: part for key, part in attributes.items() if key not in SKIPPED_OPTIMIZER_ATTRIBUTES}
    if isinstance(thing, nn.Module | torch.optim.Optimizer):  # hook IDs come from a process-wide counter
        attributes = {key: part for key, part in attributes.items() if "_hooks" not in key}
        attributes.pop("_call_impl", None)  # a pipeline's interception, which may change during a trial pass
    return attributes


def is_inspectable(value: Any) -> bool:
    """Return False if even the type, size or attributes of ``value`` cannot be read, as for a dead weak proxy."""
    try:
        if isinstance(value, PLAIN):
            return True
        if isinstance(value, COLLECTIONS):
            len(value)
            iter(value)
        elif isinstance(value, Tensor):
            return not nn.parameter.is_lazy(value)
        else:
            getattr(value, "__dict__", None)
    except Exception:
        return False
    return True


def inspectable_children(thing: Any) -> dict[Any, Any]:
    """Return the children that can be inspected. The other ones go unchecked, because they must not end a run."""
    try:
        return {key: value for key, value in children_of(thing).items() if is_inspectable(value)}
    except Exception:
        return {}


def set_child(holder: Any, key: Any, part: Any) -> None:
    if isinstance(holder, dict):
        holder[key] = part
    elif isinstance(holder, FunctionType) and key in holder.__code__.co_freevars:
        cast(Any, holder.__closure__)[holder.__code__.co_freevars.index(key)].cell_contents = part
    elif hasattr(holder, "__dict__") and key not in _slots_of(holder):
        vars(holder)[key] = part
    else:
        object.__setattr__(holder, key, part)


def assign(holder: Any, key: Any, part: Any) -> None:
    """Replace a child of any holder, including a class. Do nothing if it is immutable or has no keys, like a set."""
    if isinstance(holder, type):
        setattr(holder, key, part)
    elif isinstance(holder, list | deque):
        holder[key] = part
    elif isinstance(holder, partial):
        if key in holder.keywords:
            holder.keywords[key] = part
    elif isinstance(holder, FunctionType) and key.startswith("argument "):
        defaults = list(holder.__defaults__ or ())
        defaults[int(key.split()[1])] = part
        holder.__defaults__ = tuple(defaults)
    elif holder is not None and not isinstance(holder, SEQUENCES):
        set_child(holder, key, part)


def remove_child(holder: Any, key: Any) -> None:
    entries = holder if isinstance(holder, dict) else getattr(holder, "__dict__", {})
    entries.pop(key, None)


def refill(container: Any, items: Iterable[Any]) -> None:
    """Replace the items of a list, deque or set in place."""
    container.clear()
    if isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)


def has_state_dict(value: Any) -> bool:
    try:
        return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))
    except Exception:  # a dict whose keys are its attributes often raises KeyError
        return False


def _closure_of(function: FunctionType) -> Iterator[tuple[str, Any]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield name, cell.cell_contents
        except ValueError:  # the cell is still empty
            continue


def _slots_of(thing: Any) -> list[str]:
    slots: list[str] = []
    for kind in type(thing).__mro__:
        names = vars(kind).get("__slots__", ())
        slots += [names] if isinstance(names, str) else names
    return [name for name in slots if not name.startswith("__")]
