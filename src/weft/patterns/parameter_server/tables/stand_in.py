"""A sliced table in the preflight's model or in a server's, which notices when the task needs its missing rows."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from weft.engine.model.deferred_init import current_line, tensors_of
from weft.engine.preflight.abridgement import FULL_SHAPE
from weft.engine.preflight.mixed_precision import FORWARD_METHODS
from weft.errors import TaskError
from weft.patterns.parameter_server.tables.building import replace_table
from weft.patterns.parameter_server.tables.pulled_rows import check_ids
from weft.task import Task

#: The functions that access a tensor's values without returning a tensor.
HIDDEN_READS = ("numpy", "tolist", "__array__", "__dlpack__", "__setitem__")
SERVER_METHODS = ("optimizer", "schedule", "summarise")
SERVER_REMEDY = "Initialize the table in model(), and read it in loss() or evaluate()."


class StandIn(nn.Parameter):
    """A table that may have only its first rows, to which it maps all IDs. To Weft, it is an ordinary parameter.

    Attributes:
        methods: The names of the task's methods, by their code.
        read_at: The user's line that has tried to read the missing rows on behalf of a worker, or None.
        server_use: Describes a use by a method that runs on servers, if there was one.
    """

    table_name: str
    methods: Mapping[object, str]
    read_at: str | None = None
    server_use = ""

    @classmethod
    def convert(cls, name: str, parameter: nn.Parameter, rows: Tensor, task: Task) -> StandIn:
        functions = {each: inspect.unwrap(getattr(type(task), each)) for each in (*FORWARD_METHODS, *SERVER_METHODS)}
        methods = {getattr(function, "__code__", None): each for each, function in functions.items()}
        vars(parameter).update({FULL_SHAPE: parameter.shape, "table_name": name, "methods": methods})
        replace_table(name, parameter, rows)
        parameter.__class__ = cls
        return cast(StandIn, parameter)

    @property
    def is_partial(self) -> bool:
        return len(self) < self.full_rows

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
                table.check_use(is_lookup=True)
                if kwargs["padding_idx"] is not None:
                    kwargs["padding_idx"] = int(table.fold(torch.tensor(kwargs["padding_idx"] % table.full_rows)))
                return func(table.fold(ids), table, **kwargs)

            name = getattr(func, "__name__", "")
            operands = args[:1] if name in ("to", "type_as") else (args, kwargs)
            tables = [each for each in tensors_of(operands) if isinstance(each, cls)]
            is_read = True  # if the call fails, the missing rows may be the cause
            try:
                result = func(*args, **kwargs)
                is_read = name in HIDDEN_READS or (bool(tensors_of(result)) and not name.startswith("new"))
                return result
            finally:
                for table in tables if is_read else ():
                    table.check_use(is_lookup=False)

    def fold(self, ids: Tensor) -> Tensor:
        """Map ``ids`` to the rows that exist. Only ID 0 maps to row 0, which is often the padding."""
        if ids.numel():
            check_ids(self.table_name, int(ids.min()), int(ids.max()), self.full_rows)
        return torch.where(ids == 0, ids, 1 + (ids - 1) % (len(self) - 1)) if self.is_partial else ids

    def check_use(self, is_lookup: bool) -> None:
        method = self._calling_method()
        if method in SERVER_METHODS:
            self.server_use = f"at {current_line()}, {method}() uses the values of {self.table_name!r}"
        elif method and self.is_partial and not is_lookup:
            self.read_at = self.read_at or current_line()
        if method:
            self.check_sufficient()

    def check_sufficient(self) -> None:
        """Raise TaskError if the task has needed more than this stand-in. The preflight then tries a real table."""
        if self.server_use:
            raise TaskError(f"A server holds only its own rows, but {self.server_use}. {SERVER_REMEDY}")
        if self.read_at is not None:
            raise TaskError(f"{self.read_at} reads the whole sparse table {self.table_name!r}.")

    def _calling_method(self) -> str:
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if frame.f_globals.get("__name__", "").startswith("torch.optim."):  # it creates its state
                break
            if frame.f_code in self.methods:
                return self.methods[frame.f_code]
        return ""
