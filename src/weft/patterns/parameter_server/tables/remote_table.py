"""A worker's sparse table: a tensor with the table's shape but no memory, whose operations fetch what they read."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from weft.patterns.parameter_server.tables.pulled_rows import PulledRows

aten = torch.ops.aten


class Lookup(NamedTuple):
    """The positions of a lookup's arguments. The IDs follow the table."""

    table: int
    padding_idx: int = -1  # if it affects the result


LOOKUPS = {
    aten.embedding.default: Lookup(table=0),
    aten._embedding_bag.default: Lookup(table=0, padding_idx=8),
    aten._embedding_bag_forward_only.default: Lookup(table=0, padding_idx=8),
    aten._embedding_bag_per_sample_weights_backward.default: Lookup(table=1, padding_idx=6),
}
#: These use only the table's dtype and device.
FACTORIES = (aten.new_empty, aten.new_zeros, aten.new_ones, aten.new_full)


class RemoteTable(Tensor):
    """Runs a lookup on the rows that it needs, and any other operation on the whole table.

    This happens below autograd, which sees the original IDs and so computes the usual sparse gradient.
    """

    pulled: PulledRows

    def __new__(cls, pulled: PulledRows) -> RemoteTable:
        with torch.inference_mode(False):  # a view of a parameter needs a version counter
            table = Tensor._make_wrapper_subclass(cls, pulled.shape, dtype=pulled.dtype, device=pulled.device)
        table.pulled = pulled
        return table

    @classmethod
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in LOOKUPS:
            return func(*on_pulled_rows(LOOKUPS[func], list(args)), **kwargs)
        if func is aten.detach.default:
            return cls(args[0].pulled)
        if func is aten.copy_.default and args[0] is args[1]:
            return args[0]
        if func.overloadpacket in FACTORIES:
            return func(torch.empty(0, dtype=args[0].dtype, device=args[0].device), *args[1:], **kwargs)
        result = func.decompose(*args, **kwargs)  # in inference mode, embedding_bag itself arrives here
        if result is not NotImplemented:
            return result
        args, kwargs = tree_map_only(cls, lambda table: table.pulled.whole(), (args, kwargs))
        return func(*args, **kwargs)

    def __repr__(self) -> str:  # type: ignore[override]
        return f"RemoteTable({self.pulled.name!r}, shape={tuple(self.shape)}, dtype={self.dtype})"

    # These access a tensor's memory without an operation.

    @property
    def data(self) -> Tensor:
        return RemoteTable(self.pulled)

    @data.setter
    def data(self, values: Tensor) -> None:
        if getattr(values, "pulled", None) is not self.pulled:
            self.pulled.whole().copy_(values.detach())

    # Weft compares the addresses of parameters, whereas a library that gets a detached table reads from its address.

    def data_ptr(self) -> int:
        return super().data_ptr() if isinstance(self, torch.nn.Parameter) else self.pulled.whole().data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return Tensor.untyped_storage(self if isinstance(self, torch.nn.Parameter) else self.pulled.whole())

    def __dlpack__(self, **options: Any) -> Any:
        return self.pulled.whole().__dlpack__(**options)

    def numpy(self, *, force: bool = False) -> Any:
        return self.pulled.whole().numpy(force=force)

    def tolist(self) -> list[Any]:
        return self.pulled.whole().tolist()

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        values = self.pulled.whole().clone()
        return torch.nn.Parameter(values, self.requires_grad) if isinstance(self, torch.nn.Parameter) else values

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.__deepcopy__({}).__reduce_ex__(protocol)


def on_pulled_rows(lookup: Lookup, args: list[Any]) -> list[Any]:
    """Return a lookup's arguments with the pulled rows as its table, and their positions as its IDs."""
    table, ids = args[lookup.table : lookup.table + 2]
    wanted = ids.reshape(-1).cpu()
    has_padding = lookup.padding_idx in range(len(args)) and args[lookup.padding_idx] >= 0
    if has_padding:
        wanted = torch.cat([wanted, wanted.new_full((1,), args[lookup.padding_idx])])
    rows, positions = table.pulled.find(wanted)
    if has_padding:
        args[lookup.padding_idx] = int(positions[-1])
        positions = positions[:-1]
    args[lookup.table : lookup.table + 2] = rows, positions.to(ids).view(ids.shape)
    return args
