"""Skipping of operations that assign a tensor to itself, so that no check takes them for writes.

Weft detects writes by version counters, which such an operation increments although it cannot change a value. For
example, ``register_parametrization`` calls ``p.set_(p)``, and peft registers one in every forward pass of an expert.

Only the operation and the memory of its operands decide. ``p.mul_(1)`` and ``p.clamp_(...)`` are always writes, because
the next step may have other values.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from weft.user_code.patching import Patches

GET_DATA = Tensor.data.__get__  # type: ignore[attr-defined]
SET_DATA = Tensor.data.__set__  # type: ignore[attr-defined]


@functools.cache
def skip_self_assignments() -> None:
    """Make ``p.set_(p)``, ``p.copy_(p)`` and ``p[index] = p[index]`` do nothing, for the rest of the process.

    A function mode would slow down every operation, and does not see ``set_``. The other two methods are replaced only
    for parameters, because tensor subclasses recognize those of ``Tensor`` by their identity.
    """
    patches = Patches()
    patches.around(Tensor, "set_", _assign)
    patches.around(nn.Parameter, "copy_", _assign)
    patches.around(nn.Parameter, "__setitem__", _assign_item)


def is_self_assignment(func: Any, args: Any) -> bool:
    """Return True if a call that a function mode or a dispatch mode sees assigns a tensor to itself."""
    assigns = func in (SET_DATA, Tensor.copy_, torch.ops.aten.copy_.default)
    return assigns and len(args) > 1 and is_same_view(args[0], args[1])


def is_same_view(one: Tensor, other: Any) -> bool:
    """Return True if two tensors show the same memory in the same way, like ``p`` and ``p.data``."""
    if one is other:
        return True
    with torch._C.DisableTorchFunction():  # these calls are not part of the model
        if not (_is_plain(one) and _is_plain(other)):
            return False
        return one.untyped_storage() is other.untyped_storage() and _view_of(one) == _view_of(other)


def _is_plain(value: Any) -> bool:
    if type(value) not in (Tensor, nn.Parameter):
        return False
    return value.layout is torch.strided and not value.is_nested and torch._C._has_storage(value)


def _view_of(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.dtype, tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()


def _is_recorded(*operands: Any) -> bool:
    """Return True if autograd would record an operation, which may then change a gradient or raise an error."""
    with torch._C.DisableTorchFunction():
        return torch.is_grad_enabled() and any(isinstance(each, Tensor) and each.requires_grad for each in operands)


def _assign(original: Callable[..., Tensor], tensor: Tensor, /, *args: Any, **kwargs: Any) -> Tensor:
    has_only_source = len(args) == 1 and kwargs.keys() <= {"non_blocking"}
    if has_only_source and is_same_view(tensor, args[0]) and not _is_recorded(tensor, args[0]):
        return tensor
    return original(tensor, *args, **kwargs)


def _assign_item(original: Callable[..., None], tensor: Tensor, index: Any, value: Any, /) -> None:
    if _selects(tensor, index, value) and not _is_recorded(tensor, value):
        return
    original(tensor, index, value)


def _selects(tensor: Tensor, index: Any, value: Any) -> bool:
    """Return True if ``value`` is the view ``tensor[index]``."""
    parts = index if isinstance(index, tuple) else (index,)
    if not all(part is None or part is ... or type(part) in (int, slice) for part in parts):
        return False  # any other index selects a copy
    with torch._C.DisableTorchFunction():
        return _is_plain(tensor) and _is_plain(value) and is_same_view(tensor[index], value)
