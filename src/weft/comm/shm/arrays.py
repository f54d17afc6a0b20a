"""Operations that view, copy and reduce flat arrays in shared memory.

Numpy is the default, because its call overhead is a tenth of torch's. Torch handles bfloat16 and float8, which numpy
lacks, and float16, where it is faster.
"""

from __future__ import annotations

import functools
import mmap
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from weft.utils.dtype_names import dtype_name

if TYPE_CHECKING:
    import torch

Array = Any  # a flat numpy array or torch tensor
Combine = Callable[[Sequence[Array], Array], Any]  # (parts in rank order, out); out may be one of the parts

BLOCK = 256 << 10  # bytes that are reduced and written back while they are still in the cache


class Arrays(NamedTuple):
    view: Callable[[mmap.mmap, int, int], Array]  # (memory, byte offset, numel)
    flat: Callable[[torch.Tensor], Array]
    empty: Callable[[int], Array]
    copy: Callable[[Array, Array], Any]  # (destination, source)
    combine: Callable[[str], Combine]  # maps an op to its reduction
    add_two: Callable[
        [str], Callable[[Array, Array, Array], Any] | None
    ]  # maps an op to a fast f(first, second, out), if there is one


class _Scratch(threading.local):
    """A thread-local scratch array for reductions. Workers may be threads of one process, so they cannot share one."""

    def __init__(self, make: Callable[[], Array]) -> None:
        self.array = make()


@functools.cache
def arrays_of(dtype: torch.dtype) -> Arrays:
    import torch

    try:
        torch.empty(0, dtype=dtype).numpy()
    except TypeError:
        return _torch_arrays(dtype)
    return _torch_arrays(dtype) if dtype == torch.float16 else _numpy_arrays(dtype)


def _numpy_arrays(dtype: torch.dtype) -> Arrays:
    import numpy as np
    import torch

    kind = torch.empty(0, dtype=dtype).numpy().dtype

    @functools.cache
    def combine(op: str) -> Combine:
        if op == "max" and dtype.is_complex:
            raise ValueError(f"{dtype_name(dtype)} values have no order, so op 'max' is not supported. Use op 'sum'.")
        plus = np.add if op == "sum" else np.maximum
        held = _Scratch(lambda: np.empty(BLOCK // dtype.itemsize, kind))

        def combined(parts: Sequence[Array], into: Array) -> None:
            total = parts[0]
            for part in parts[1:-1]:
                total = plus(total, part, out=held.array[: len(into)])
            plus(total, parts[-1], out=into)

        return combined

    return Arrays(
        view=lambda memory, offset, numel: np.frombuffer(memory, kind, numel, offset),
        flat=lambda tensor: tensor.numpy().reshape(-1),
        empty=lambda numel: np.empty(numel, kind),
        copy=np.copyto,
        combine=combine,
        add_two=lambda op: np.add if op == "sum" else None,  # np.maximum deprecates a positional `out`
    )


def _torch_arrays(dtype: torch.dtype) -> Arrays:
    import torch

    @functools.cache
    def combine(op: str) -> Combine:
        if dtype not in (torch.bfloat16, torch.float16):
            raise ValueError(
                f"Tensors of dtype {dtype_name(dtype)} cannot be reduced. Use float16, bfloat16, or a wider dtype."
            )
        plus = torch.add if op == "sum" else torch.maximum
        # Accumulate in float32, so that a sum is rounded only once for any number of ranks.
        held = _Scratch(lambda: torch.empty(BLOCK // dtype.itemsize, dtype=torch.float32))

        def combined(parts: Sequence[Array], into: Array) -> None:
            if len(parts) == 2:  # torch already adds in float32 internally
                plus(*parts, out=into)
                return
            total = held.array[: len(into)].copy_(parts[0])
            for part in parts[1:]:
                plus(total, part, out=total)
            into.copy_(total)

        return combined

    return Arrays(
        view=lambda memory, offset, numel: torch.frombuffer(memory, dtype=dtype, count=numel, offset=offset),
        flat=lambda tensor: tensor.reshape(-1),
        empty=lambda numel: torch.empty(numel, dtype=dtype),
        copy=torch.Tensor.copy_,
        combine=combine,
        add_two=lambda op: None,
    )


def flat_of(tensor: torch.Tensor) -> Array:
    """Return a flat view of a CPU tensor, or possibly a copy if the tensor is not contiguous.

    The result is a NumPy array, except for dtypes that this module handles with torch.
    """
    if not tensor.is_cpu:
        raise ValueError(f"Shared memory requires CPU tensors, but this one is on {tensor.device}. Use --link nccl.")
    return arrays_of(tensor.dtype).flat(tensor.detach() if tensor.requires_grad else tensor)


def write_back(tensor: torch.Tensor, array: Array) -> None:
    """Copy ``array`` back to ``tensor``, for the case where ``flat_of`` made a copy."""
    import torch

    tensor.detach().copy_(torch.as_tensor(array).view(tensor.shape))
