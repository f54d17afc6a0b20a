"""Hooks that let Weft observe a script's training loop without affecting copies or pickles of the model."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn


class Hook:
    """Wraps a callback for use as a module hook, and keeps ``torch.compile`` from tracing it.

    The wrapper also marks the hook as Weft's, so that ``CleanCopies`` can omit it when the module is copied or pickled.
    """

    def __init__(self, call: Callable[..., Any]) -> None:
        self.call = torch.compiler.disable(call)

    def __call__(self, *args: Any) -> Any:
        return self.call(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        # For modules that bypass __getstate__, such as parametrized ones: a builtin that ignores its arguments.
        return partial, (sys.audit, "weft.hook")


class CleanCopies:
    """Overrides a module's ``__getstate__``, so that ``copy.deepcopy`` and ``torch.save`` leave out Weft's hooks."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        vars(module)["__getstate__"] = self

    def __call__(self) -> Any:
        state: Any = type(self.module).__getstate__(self.module)
        if not isinstance(state, dict):
            return state
        tables = {name: table for name, table in state.items() if "_hooks" in name and isinstance(table, OrderedDict)}
        ours = {k for table in tables.values() for k, hook in table.items() if _is_ours(hook)}
        clean = {
            name: OrderedDict(item for item in table.items() if item[0] not in ours) for name, table in tables.items()
        }
        return {name: value for name, value in state.items() if value is not self} | clean

    def remove(self) -> None:
        vars(self.module).pop("__getstate__", None)


def _is_ours(hook: Any) -> bool:
    return isinstance(getattr(hook, "hook", hook), Hook)  # torch wraps the hooks of load_state_dict


class BackwardWatch:
    """A wrapper that calls ``before(losses)`` and ``after()`` around each backward pass of the script.

    torch has no hook that receives the loss, so this replaces ``torch.autograd.backward``.
    """

    def __init__(self, before: Callable[[Sequence[Tensor]], None], after: Callable[[], None]) -> None:
        self.before = before
        self.after = after
        self.backward = torch.autograd.backward
        self._passes_through = False  # in the nested calls of activation checkpointing, and after remove()
        torch.autograd.backward = self

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, tensors: Any, *args: Any, **kwargs: Any) -> None:
        if self._passes_through:
            self.backward(tensors, *args, **kwargs)
            return
        roots = tensors if isinstance(tensors, tuple | list) else [tensors]
        self.before([each for each in roots if isinstance(each, Tensor)])
        self._passes_through = True
        try:
            self.backward(tensors, *args, **kwargs)
        finally:
            self._passes_through = False
        self.after()

    def remove(self) -> None:
        self._passes_through = True
        if torch.autograd.backward is self:
            torch.autograd.backward = self.backward
