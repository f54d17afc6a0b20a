"""Keeps DTensors away from kernels outside PyTorch, such as those written in Triton or CUDA.

A DTensor has no memory of its own, and reports address 0. A kernel that uses this address crashes the process or ruins
its CUDA context. Here it gets an exception instead, after which the planner chooses a split with plain tensors.
"""

from __future__ import annotations

import inspect
import re
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from weft.errors import Incompatible

#: Matches the error below, and those that torch raises in C++.
NO_ADDRESS = re.compile(
    r"Cannot access data pointer|its data is not allocated|data pointer on an invalid python storage"
)
NO_STRATEGY = re.compile(r"Operator (?!aten\.)(\S+?)(\.default)? does not have a sharding strategy")


@cache
def guard_addresses() -> None:
    """Make every DTensor that this process creates from now on raise RuntimeError instead of reporting an address."""
    initialize = inspect.unwrap(DTensor.__init__)

    def guarded_init(self: DTensor, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        torch._C._set_throw_on_mutable_data_ptr(self)  # for C++ extensions and DLPack, which call no Python method

    def data_ptr(self: DTensor) -> int:
        frame: Any = inspect.currentframe()
        if package_of(frame.f_back) in ("torch", "weft"):  # they only compare addresses, as deepcopy does
            return 0
        raise RuntimeError("Cannot access data pointer of a DTensor, because it is split across workers.")

    patched: Any = DTensor
    patched.__init__ = torch.compiler.disable(guarded_init)
    patched.data_ptr = data_ptr
    patched.const_data_ptr = data_ptr


@contextmanager
def explaining_kernel_errors() -> Iterator[None]:
    """Raise Incompatible, with the original error as its cause, if an external kernel fails on a DTensor."""
    try:
        yield
    except RuntimeError as error:
        kernel = failed_kernel(error)
        if not kernel:
            raise
        raise Incompatible(
            f"Tensor parallelism passed a DTensor to {kernel}, which needs plain tensors. The preflight did not reach "
            "this call. Define tensor_plan(model) on the task, with the style 'unpaired' for the layers around it and "
            "'replicate' for those whose weights it reads."
        ) from error


def failed_kernel(error: BaseException) -> str:
    """Name the external kernel that raised ``error`` because it got a DTensor, or return "" for any other error."""
    if NO_ADDRESS.search(str(error)):
        return kernel_in(reversed(list(traceback.walk_tb(error.__traceback__))))
    operator = NO_STRATEGY.search(str(error))
    return f"the operator {operator[1]}" if operator else ""


def kernel_in(stack: Iterable[tuple[FrameType, int]]) -> str:
    """Name a kernel after the function that launches it. ``stack`` has frames and line numbers, innermost first."""
    for frame, _ in stack:
        if package_of(frame) not in ("torch", "triton", "weft", "contextlib"):
            return f"the kernel in {frame.f_code.co_qualname} ({Path(frame.f_code.co_filename).name})"
    return "an external kernel"


def package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
