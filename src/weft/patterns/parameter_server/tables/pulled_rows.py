"""The rows of a sparse table that a worker has pulled for its current order."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from weft.engine.context import Context
from weft.engine.gradients.collected_gradients import is_first, sort_ids
from weft.engine.inspection.fingerprints import checksum
from weft.engine.model.deferred_init import current_line
from weft.engine.update import SparseEntry
from weft.errors import TaskError
from weft.patterns.parameter_server.facts import TableFacts
from weft.patterns.parameter_server.pattern import LOST_CHANGE
from weft.patterns.parameter_server.server_connection import ServerConnection, ViewChanged
from weft.patterns.parameter_server.tensor_layout import IndexedRows
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page

BLOCK_BYTES = 16 << 20  # a whole table is pulled in blocks of this size


class PulledRows:
    """Pulls each row of one table at most once per local batch.

    A second lookup or a recomputed block therefore sees the same values, even if the servers have newer ones.
    """

    def __init__(self, name: str, table: Tensor, ctx: Context, connection: ServerConnection) -> None:
        self.name = name
        self.shape = table.shape
        self.dtype = table.dtype
        self.nbytes = table.nbytes
        self.device = ctx.device
        self.max_bytes = TableFacts.of(ctx.facts).max_table_bytes or math.inf
        self.connection = connection
        self.places = [
            (shard, number, each.piece)
            for shard, layout in enumerate(connection.layouts)
            for number, each in enumerate(layout.tables)
            if each.piece.name == name
        ]
        self.emit = ctx.emit
        self._whole: Tensor | None = None
        self._checksum = 0  # of the whole table when it was pulled
        self._alias: Tensor | None = None  # memory that the task regards as the table's
        self.begin(version=0, is_training=True)

    def begin(self, version: int, is_training: bool) -> None:
        """Drop all rows, and accept none older than ``version``. Outside of training, servers apply no updates."""
        self.version = version
        self.is_training = is_training
        self._ids: NDArray[Any] = np.empty(0, np.int64)  # sorted
        self._rows: Tensor | None = None
        if self._whole is not None:
            self.keep_if_aliased(self._whole)
            self._whole = None
        if self._alias is not None and not is_training:
            self.whole()

    def check_unchanged(self) -> None:
        if self._whole is not None and checksum(self._whole) != self._checksum:
            raise TaskError(f"The task changes the sparse table {self.name!r}, {LOST_CHANGE}")

    def keep_if_aliased(self, table: Tensor) -> None:
        """Keep updating a copy of the table if the task has another tensor in the same memory."""
        users = torch._C._storage_Use_Count(table.untyped_storage()._cdata) - 1  # without the storage object
        if self._alias is None and users > 1 and table.device.type == self.device.type:
            self._alias = table
            text = (
                f"The task keeps a tensor that shares memory with the sparse table {self.name!r}. So each worker "
                "holds the whole table, and in training only the rows that its batch has looked up are current. Read "
                "layer.weight where you need it, or keep a clone."
            )
            self.emit("warning", text=with_page(text, "embeddings"), once=True)

    def find(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return rows that include those of ``ids``, and the position of each ID among them."""
        if self._whole is not None:
            return self._whole, ids
        if ids.dtype not in (torch.int64, torch.int32):
            raise TypeError(f"The IDs for {self.name!r} must be int64 or int32, but are {ids.dtype}.")
        given = np.concatenate([self._ids, ids.numpy()])
        if len(given):
            check_ids(self.name, int(given.min()), int(given.max()), self.shape[0])
        merged, positions = unique_ids(given, self.shape[0])
        known, wanted = torch.from_numpy(positions).split([len(self._ids), len(ids)])

        rows = self._rows
        if rows is None:
            rows = self._pull(merged)
        elif len(merged) > len(known):
            missing = np.delete(np.arange(len(merged)), known.numpy())
            rows = rows.new_empty(len(merged), *self.shape[1:]).index_copy_(0, known.to(self.device), rows)
            rows.index_copy_(0, torch.from_numpy(missing).to(self.device), self._pull(merged[missing]))
        if self._alias is not None:
            self._alias.index_copy_(0, torch.from_numpy(merged).to(self.device), rows)
        if self.is_training:  # a validation would accumulate the rows of all its batches
            self._ids = merged
            self._rows = rows
        return rows, wanted

    def whole(self) -> Tensor:
        if self._whole is not None:
            return self._whole
        if self.nbytes > self.max_bytes:
            raise whole_table_error(self.name, current_line(), self.nbytes, self.max_bytes)
        table = self._alias
        if table is None:
            with torch.inference_mode(False):
                table = torch.empty(self.shape, dtype=self.dtype, device=self.device)
        start = 0
        for block in table.chunk(math.ceil(self.nbytes / BLOCK_BYTES)):
            block.copy_(self._pull(np.arange(start, start + len(block))))
            start += len(block)
        if self._rows is not None:
            table.index_copy_(0, torch.from_numpy(self._ids).to(self.device), self._rows)
        self._whole = table
        self._checksum = checksum(table)
        return table

    def _pull(self, ids: NDArray[Any]) -> Tensor:
        rows = torch.empty(len(ids), *self.shape[1:], dtype=self.dtype, device="cpu")
        try:
            self.connection.pull_rows(self._by_shard(ids, rows), self.version)
        except ViewChanged:
            if self.connection.has_joined:
                raise
            return self._pull(ids)  # a check at the start has no order that the coordinator would assign again
        return rows.to(self.device)

    def split_gradient(self, gradient: SparseEntry) -> Iterator[tuple[int, int, IndexedRows]]:
        return self._by_shard(gradient.indices.cpu().numpy(), gradient.values.cpu())

    def _by_shard(self, ids: NDArray[Any], rows: Tensor) -> Iterator[tuple[int, int, IndexedRows]]:
        """Yield each shard, the table's number in it, and its part of the sorted ``ids`` and their ``rows``."""
        for shard, number, piece in self.places:
            start, stop = ids.searchsorted((piece.start, piece.stop)).tolist()
            yield shard, number, IndexedRows(torch.from_numpy(ids[start:stop] - piece.start), rows[start:stop])


def unique_ids(ids: NDArray[Any], rows: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return ``np.unique(ids, return_inverse=True)`` for IDs in ``range(rows)``, in less time."""
    ids, order = sort_ids(ids, rows)
    first = is_first(ids)
    positions = np.empty_like(order)
    positions[order] = first.cumsum() - 1
    return ids[first], positions


def check_ids(name: str, lowest: int, highest: int, rows: int) -> None:
    if lowest < 0 or highest >= rows:
        raise IndexError(f"index {lowest if lowest < 0 else highest} is out of range for the {rows:,} rows of {name!r}")


def whole_table_error(name: str, line: str, nbytes: int, max_bytes: float) -> TaskError:
    return TaskError(
        f"{line or 'The task'} reads the whole sparse table {name!r}. It takes {format_bytes(nbytes)}, but a worker "
        f"has room for {format_bytes(max_bytes)}. Read the table only by calling its layer, as in layer(ids). To rank "
        "all items, look them up in chunks, or rank a sample."
    )
