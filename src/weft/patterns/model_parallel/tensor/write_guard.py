"""Stops the writes to split parameters that DTensor would lose, if they begin after the preflight's dry run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch._C import DisableTorchFunction
from torch.distributed.tensor import DTensor

from weft.engine.model.parameter_writes import GETS_DATA, SETS_DATA, intercept_writes
from weft.errors import Incompatible
from weft.patterns.model_parallel.tensor.dtensor_patches import ForbidWritesToCopies
from weft.user_code.patching import Patches


class WriteGuard:
    """Wraps the methods of DTensor until ``patches`` are undone. The task's hooks, which may write, are not guarded."""

    def __init__(self, model: nn.Module, patches: Patches) -> None:
        self.model = model
        self._is_active = False
        intercept_writes(DTensor, self._on_access, patches)

    @contextmanager
    def guarding(self) -> Iterator[None]:
        was_active = self._is_active
        self._is_active = True
        try:
            yield
        finally:
            self._is_active = was_active

    def _on_access(self, tensor: Tensor, kind: str, run: Callable[[], Any]) -> Any:
        if not self._is_active or kind == GETS_DATA or type(tensor) is not DTensor or torch.compiler.is_compiling():
            return run()
        with DisableTorchFunction():
            base = tensor if tensor._base is None else tensor._base
            may_be_lost = kind in (SETS_DATA, "__setitem__") or base is not tensor
            name = self._name_of(base) if may_be_lost and base.is_leaf else ""
        if not name:
            return run()
        if kind == SETS_DATA:
            raise unsupported_write(name, "p.data = ...")
        try:
            with ForbidWritesToCopies():  # type: ignore[no-untyped-call]
                return run()
        except RuntimeError as error:
            raise unsupported_write(name, "to a slice") from error

    def _name_of(self, tensor: Any) -> str:
        """Return the name of the parameter whose memory ``tensor`` uses, or ""."""
        storage = tensor._local_tensor.untyped_storage()
        split = ((name, p) for name, p in self.model.named_parameters() if isinstance(p, DTensor))
        return next((name for name, p in split if p._local_tensor.untyped_storage() is storage), "")


def unsupported_write(name: str, how: str) -> Incompatible:
    return Incompatible(
        f"The task writes to parameter {name!r} ({how}), which it did not do in the preflight. With tensor "
        "parallelism, that would not reach the workers' slices. Write to the whole parameter in place "
        "(p.data.copy_(...)), or move the write to the task's after_update(model)."
    )
