"""The preflight's stand-in for a large table. It has only the first rows, to which it maps all IDs."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Collection
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from weft.engine.model.deferred_init import current_line, tensors_of
from weft.engine.preflight.abridgement import FULL_SHAPE
from weft.patterns.parameter_server.tables.building import replace_table
from weft.patterns.parameter_server.tables.pulled_rows import check_ids

TRIAL_ROWS = 4096
#: The functions that access a tensor's values without returning a tensor.
HIDDEN_READS = ("numpy", "tolist", "__array__", "__setitem__")


class ReadsWholeTable(Exception):
    """Raised when the task needs more of a ``TrialTable`` than lookups."""


class TrialTable(nn.Parameter):
    """A table that the optimizer and the preflight's checks treat as an ordinary small parameter.

    Attributes:
        methods: The code of the task's methods that run on workers.
        read_at: The user's line that has tried to read the whole table, or None.
    """

    table_name: str
    methods: Collection[object]
    read_at: str | None = None

    @classmethod
    def convert(cls, name: str, parameter: nn.Parameter, first_rows: Tensor, methods: Collection[object]) -> TrialTable:
        vars(parameter).update({FULL_SHAPE: parameter.shape, "table_name": name, "methods": methods})
        replace_table(name, parameter, first_rows)
        parameter.__class__ = cls
        return cast(TrialTable, parameter)

    @property
    def full_rows(self) -> int:
        return int(vars(self)[FULL_SHAPE][0])

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return nn.Parameter(self.detach().clone(), self.requires_grad)

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():
            if func in (F.embedding, F.embedding_bag) and (kwargs["sparse"] or not torch.is_grad_enabled()):
                ids, table = args
                if kwargs["padding_idx"] is not None:
                    kwargs["padding_idx"] = int(table.fold(torch.tensor(kwargs["padding_idx"] % table.full_rows)))
                return func(table.fold(ids), table, **kwargs)

            name = getattr(func, "__name__", "")
            operands = args[:1] if name in ("to", "type_as") else (args, kwargs)
            tables = [each for each in tensors_of(operands) if isinstance(each, cls)]
            try:
                result = func(*args, **kwargs)
            except Exception:  # the missing rows may be the cause
                report_read(tables)
                raise
            if name in HIDDEN_READS or (tensors_of(result) and not name.startswith("new")):
                report_read(tables)
            return result

    def fold(self, ids: Tensor) -> Tensor:
        """Map ``ids`` to the rows that exist. Only ID 0 maps to row 0, which is often the padding."""
        if ids.numel():
            check_ids(self.table_name, int(ids.min()), int(ids.max()), self.full_rows)
        return torch.where(ids == 0, ids, 1 + (ids - 1) % (len(self) - 1))


def report_read(tables: list[TrialTable]) -> None:
    """Raise ReadsWholeTable if ``tables`` are being read by code that will run on workers."""
    for table in tables:
        if any(frame.f_code in table.methods for frame, _ in traceback.walk_stack(inspect.currentframe())):
            table.read_at = table.read_at or current_line()
            raise ReadsWholeTable
