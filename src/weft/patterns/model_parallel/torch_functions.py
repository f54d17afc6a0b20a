"""A classification of torch functions by whether they read a tensor's values or only its metadata."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor

from weft.engine.model.deferred_init import tensors_of

#: Operations that use only the shape, dtype and device of one argument, mapped to the position of that argument.
SHAPE_ONLY_ARGUMENT: dict[Any, int] = {
    **dict.fromkeys((torch.zeros_like, torch.ones_like, torch.full_like, torch.empty_like), 0),
    **dict.fromkeys((torch.rand_like, torch.randn_like, torch.randint_like, Tensor.new), 0),
    **dict.fromkeys((Tensor.new_zeros, Tensor.new_ones, Tensor.new_full, Tensor.new_empty, Tensor.new_tensor), 0),
    **dict.fromkeys((Tensor.to, Tensor.type_as, Tensor.expand_as, Tensor.view_as, Tensor.reshape_as), 1),
    **{getattr(Tensor, name).__get__: 0 for name in ("device", "is_meta", "is_cuda", "is_cpu")},
}
#: Operations that need no values, and are therefore always allowed on meta tensors.
READS_METADATA = {
    *(Tensor.numel, Tensor.nelement, Tensor.size, Tensor.stride, Tensor.dim, Tensor.ndimension, Tensor.element_size),
    *(Tensor.is_floating_point, Tensor.is_complex, Tensor.is_contiguous, Tensor.__len__),
    *(torch.is_floating_point, torch.is_complex, torch.numel, torch.result_type),
    *(
        getattr(Tensor, name).__get__
        for name in (
            "is_meta",
            "shape",
            "device",
            "dtype",
            "requires_grad",
            "is_cuda",
            "ndim",
            "layout",
            "is_leaf",
            "is_nested",
            "is_sparse",
            "itemsize",
            "nbytes",
        )
    ),
}
#: Operations on the tensor object, and not on its values.
FLAGS = {Tensor.requires_grad_, Tensor.requires_grad.__set__, Tensor.grad.__get__}  # type: ignore[attr-defined, union-attr]
#: Operations that freeze or unfreeze a parameter.
SETS_REQUIRES_GRAD = {Tensor.requires_grad_, cast(Any, Tensor.requires_grad).__set__}
#: Operations that read a tensor's values into Python.
READS_VALUES = {
    *(Tensor.item, Tensor.tolist, Tensor.numpy),
    *(Tensor.__bool__, Tensor.__float__, Tensor.__int__, Tensor.__index__),
}


def with_stand_in(func: Any, args: Sequence[Any], device: torch.device) -> Sequence[Any]:
    """Replace a meta tensor whose values ``func`` does not read with an uninitialized tensor on ``device``."""
    for index, each in enumerate(args):
        if index == SHAPE_ONLY_ARGUMENT.get(func) and isinstance(each, Tensor) and each.is_meta:
            stand_in = torch.empty((), dtype=each.dtype, device=device).expand(each.shape)
            return (*args[:index], stand_in, *args[index + 1 :])
    return args


def value_inputs(func: Any, args: Sequence[Any], kwargs: Any) -> list[Tensor]:
    """Return the tensors whose values a call of ``func`` needs."""
    if func in READS_METADATA and func not in (Tensor.stride, Tensor.is_contiguous):  # stand-ins have other strides
        return []
    return tensors_of([[each for index, each in enumerate(args) if index != SHAPE_ONLY_ARGUMENT.get(func)], kwargs])
