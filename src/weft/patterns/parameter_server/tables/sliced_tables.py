"""Reads a server's rows of the sliced tables and of their optimizer state, and describes them for a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from weft.engine.model.deferred_rows import RowwiseInit, empty_rows
from weft.engine.optimizers.combined_optimizer import parts_of
from weft.engine.optimizers.elementwise_optimizers import is_per_element
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tables.building import split_off_tables
from weft.patterns.parameter_server.tables.stand_in import StandIn
from weft.patterns.parameter_server.tensor_layout import ShardLayout
from weft.resilience.checkpoint import Slice, StoredTensor
from weft.resilience.checkpoint.writer import slices_in
from weft.task import Task


class SlicedTables:
    """Moves the tables ``names`` of a server's model to the meta device, and keeps track of where their values are."""

    def __init__(self, task: Task, model: nn.Module, names: Sequence[str], init: RowwiseInit) -> None:
        self.shapes = {name: model.get_parameter(name).shape for name in names}
        self._readers: dict[str, Callable[[int, int], Tensor]] = {}
        self._saved_state: Mapping[str, Any] = {}
        for name in names:
            table = model.get_parameter(name)
            self._readers[name] = partial(init.rows, table.data)
            StandIn.convert(name, table, torch.empty(table.shape, dtype=table.dtype, device="meta"), task)

    def __contains__(self, name: str) -> bool:
        return name in self.shapes

    def __len__(self) -> int:
        return len(self.shapes)

    # Loading

    def take_weights(self, state: Mapping[str, Any], model: nn.Module) -> Mapping[str, Any]:
        """Use the tables of a checkpoint's state dict. Return one that loads only the rest."""
        rest, tables = split_off_tables(state, model, self.shapes)
        for name, stored in tables.items():
            self._readers[name] = partial(read_rows, stored, model.get_parameter(name).dtype)
        return rest if tables else state

    def take_optimizer_state(self, saved: Mapping[str, Any]) -> Any:
        """Use the tables' part of a checkpoint's optimizer state. Return it with meta tensors in their place."""
        self._saved_state = saved["state"]
        return tree_map_only(StoredTensor, lambda each: torch.empty(each.shape, dtype=each.dtype, device="meta"), saved)

    def rows(self, piece: Piece) -> Tensor:
        return self._readers[piece.name](piece.start, piece.stop)

    def fill_state(self, optimizer: torch.optim.Optimizer, rows: nn.Parameter, piece: Piece) -> None:
        """Replace the meta tensors in the optimizer state of ``rows`` with their saved or initial values."""
        state = optimizer.state.get(rows, {})
        for key in [key for key, value in state.items() if is_per_element(key, value)]:
            if piece.name in self._saved_state:
                state[key] = read_rows(self._saved_state[piece.name][key], state[key].dtype, piece.start, piece.stop)
            else:  # only Adagrad has state before its first step
                initial = owner_of(rows, optimizer).defaults["initial_accumulator_value"]
                state[key] = empty_rows(piece.size, rows.shape[1], rows.dtype).fill_(initial)

    def release(self) -> None:
        self._readers = {}
        self._saved_state = {}

    # Saving

    def slices(self, state: Mapping[str, Any], layout: ShardLayout) -> list[Slice]:
        """Return the slices that the holder of a shard writes. ``state`` is from ``ShardStore.state``."""
        starts = {table.piece.name: table.piece.start for table in layout.tables}
        return slices_in(
            self._map(state, lambda key, name, rows: Slice(key, self.shapes[name], rows, (starts[name], 0), ranks=[0]))
        )

    def without_rows(self, state: Mapping[str, Any]) -> dict[str, Any]:
        return self._map(state, lambda key, name, rows: rows[:0])

    def with_references(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return a shard's state with references to the slices that all servers write."""
        return self._map(state, lambda key, name, rows: Slice(key, self.shapes[name], rows[:0], (0, 0), ranks=[]))

    def _map(self, state: Mapping[str, Any], convert: Callable[[str, str, Tensor], Any]) -> dict[str, Any]:
        """Return a shard's state with ``convert(checkpoint key, table name, tensor)`` for each tensor of rows."""
        values = dict(state["values"])
        states = dict(state["optimizer"]["state"])
        for name in self.shapes.keys() & values:
            values[name] = convert(f"model.{name}", name, values[name])
        for name in self.shapes.keys() & states:
            states[name] = {
                key: convert(f"optimizer.{name}.{key}", name, value) if is_per_element(key, value) else value
                for key, value in states[name].items()
            }
        return {**state, "values": values, "optimizer": {**state["optimizer"], "state": states}}


def read_rows(stored: StoredTensor, dtype: torch.dtype, start: int, stop: int) -> Tensor:
    return stored.read_into(empty_rows(stop - start, stored.shape[1], dtype), (start, 0))


def owner_of(parameter: nn.Parameter, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    owners = {id(p): part for part in parts_of(optimizer) for group in part.param_groups for p in group["params"]}
    return owners[id(parameter)]
