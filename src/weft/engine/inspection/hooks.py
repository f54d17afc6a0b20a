"""The hooks of modules, optimizers and tensors, and which of them are part of what a task computes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import MethodType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from weft.internals.integrations import LAZY_HOOKS_MODULE

#: The modules whose hooks distribute or observe a model. They register them again in every process. Those of
#: ``torch.nn``, such as pruning's, keep their state in buffers.
INTERNAL = ("weft.", "torch.distributed.", "torch._", "torch.utils.", "torch.nn.", LAZY_HOOKS_MODULE)

Holder = nn.Module | Optimizer | Tensor


def hook_tables(holder: Holder) -> Iterator[dict[Any, Any]]:
    """Yield the dicts in which torch keeps the hooks of ``holder``, by the IDs of their handles."""
    names = ("_backward_hooks", "_post_accumulate_grad_hooks") if isinstance(holder, Tensor) else vars(holder)
    for name in names:
        if name.endswith("_hooks") and isinstance(table := getattr(holder, name, None), dict):
            yield table


def hooks_of(holder: Holder) -> Iterator[Any]:
    for table in hook_tables(holder):
        yield from table.values()


def own_hooks_of(holder: Holder) -> Iterator[Any]:
    """Yield the hooks of the task, which are the same under every pattern."""
    return filter(is_own, hooks_of(holder))


def is_own(hook: Any) -> bool:
    module = getattr(function_of(hook), "__module__", None) or ""
    return not module.startswith(INTERNAL)


def function_of(hook: Any) -> Any:
    while isinstance(hook, partial | MethodType):
        hook = hook.func if isinstance(hook, partial) else hook.__func__
    return hook
