"""The precision of the preflight's forward passes: the run's own for measurements, and float32 for comparisons."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from weft.engine.training.precision import bf16_autocast, is_full_precision
from weft.task import Task

HALF_DTYPES = (torch.bfloat16, torch.float16)
FORWARD_METHODS = ("loss", "evaluate")


@contextmanager
def autocasting(task: Task, device: torch.device, only_if_needed: bool) -> Iterator[None]:
    """Run the task's forward passes under bfloat16 autocast, but not its backward passes or optimizer steps.

    Within ``full_precision``, autocast applies only if the task fails without it, because its rounding hides errors.
    ``only_if_needed`` extends this to all calls.
    """

    def wrap(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if only_if_needed or is_full_precision():
                with suppress(Exception):
                    return method(*args, **kwargs)
            with bf16_autocast(device):
                return method(*args, **kwargs)

        return call

    attributes = vars(task)  # the task may be a frozen dataclass
    replaced = {name: attributes[name] for name in FORWARD_METHODS if name in attributes}
    attributes.update({name: wrap(getattr(task, name)) for name in FORWARD_METHODS})
    try:
        yield
    finally:
        for name in FORWARD_METHODS:
            attributes.pop(name, None)
        attributes.update(replaced)


class Float32Forward(TorchDispatchMode):
    """A mode that runs a 16-bit forward pass in float32. It converts each operator's inputs, and not the whole model.

    It raises NotImplementedError for an operator that writes to a 16-bit tensor.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not func.is_view:
            if func._schema.is_mutable and any(map(is_half, tree_leaves((args[:1], kwargs)))):
                raise NotImplementedError(f"{func} writes to a 16-bit tensor.")
            args, kwargs = tree_map(to_float32, (args, kwargs))
        return func(*args, **(kwargs or {}))


def is_half(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dtype in HALF_DTYPES


def to_float32(value: Any) -> Any:
    if isinstance(value, torch.dtype) and value in HALF_DTYPES:
        return torch.float32
    return value.float() if is_half(value) else value
