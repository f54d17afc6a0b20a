"""The layout of a shard's tensors in memory and on the wire."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from weft.comm.collectives import byte_view
from weft.comm.send_buffers import Bytes
from weft.engine.facts import BufferFact, Facts
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.sharding import Piece

INDEX_BYTES = 8  # bytes per row index
NOTHING = torch.empty(0)
LARGE = 1 << 22  # from this many bytes, memcpy bypasses the cache and PyTorch's copy does not


class DtypeRegion(NamedTuple):
    """The region of a shard's flat buffer that holds all tensors of one dtype.

    Attributes:
        begin: The offset of the region, in bytes.
        indices: The index of each tensor in the shard.
        sizes: The number of elements in each tensor.
        numel: The total number of elements.
        trained: The number of leading elements that belong to parameters. The rest belong to running buffers.
    """

    dtype: torch.dtype
    begin: int
    indices: list[int]
    sizes: list[int]
    numel: int
    trained: int


class ShardLayout:
    """The arrangement of a shard's tensors in one flat buffer, which workers and servers send as a single block.

    Tensors are grouped by dtype, with the parameter pieces before the running buffers. Sparse ``tables`` are not in the
    buffer, because they are sent row by row. Workers and servers compute the same layout independently.
    """

    def __init__(
        self,
        pieces: Sequence[Piece],
        dtypes: Mapping[str, torch.dtype],
        running: Sequence[BufferFact],
        tables: Sequence[SparseTable] = (),
    ) -> None:
        self.pieces = list(pieces)
        self.running = list(running)
        self.tables = list(tables)
        held: list[tuple[torch.dtype, int]] = [(dtypes[p.name], p.size) for p in pieces]
        held += [(dtype := getattr(torch, b.dtype), b.nbytes // dtype.itemsize) for b in running]
        # Put the widest dtypes first, so that every tensor is aligned.
        order = sorted(range(len(held)), key=lambda k: (-held[k][0].itemsize, str(held[k][0]), k))
        self.regions: list[DtypeRegion] = []
        self.nbytes = 0
        for dtype, group in itertools.groupby(order, key=lambda k: held[k][0]):
            indices = list(group)
            sizes = [held[k][1] for k in indices]
            trained = sum(held[k][1] for k in indices if k < len(pieces))
            self.regions.append(DtypeRegion(dtype, self.nbytes, indices, sizes, sum(sizes), trained))
            self.nbytes += sum(sizes) * dtype.itemsize

    def views(self, memory: Bytes) -> tuple[list[Tensor], list[Tensor]]:
        """Return 1-D views into ``memory`` for the parameter pieces and for the running buffers."""
        tensors = [NOTHING] * (len(self.pieces) + len(self.running))
        for region in self.regions:
            flat = tensor_view(memory, region.begin, region.numel, region.dtype)
            for k, tensor in zip(region.indices, flat.split_with_sizes(region.sizes), strict=True):
                tensors[k] = tensor
        return tensors[: len(self.pieces)], tensors[len(self.pieces) :]

    def parameters(self, memory: Bytes) -> list[Tensor]:
        """Return one view per dtype that covers all parameter pieces of that dtype."""
        return [
            tensor_view(memory, region.begin, region.trained, region.dtype) for region in self.regions if region.trained
        ]

    def memory(self) -> Bytes:
        return np.zeros(self.nbytes, np.uint8)

    def holds(self, lent: memoryview) -> bool:
        """Return True if the shared-memory buffer ``lent`` has exactly the size of this shard's flat buffer."""
        return len(lent) == self.nbytes


class SparseTable(NamedTuple):
    """The range of rows of a sparse parameter that one shard holds. Each row has ``width`` elements."""

    piece: Piece
    width: int
    dtype: torch.dtype

    @property
    def row_bytes(self) -> int:
        return self.width * self.dtype.itemsize


class IndexedRows(NamedTuple):
    """Selected rows of a table: int64 indices ``indices`` with shape (K,), and ``values`` with shape (K, width)."""

    indices: Tensor
    values: Tensor


def rows_bytes(tables: Sequence[SparseTable], counts: Sequence[int]) -> int:
    return sum(count * (INDEX_BYTES + table.row_bytes) for table, count in zip(tables, counts, strict=True))


def pack_rows(tables: Sequence[IndexedRows]) -> tuple[list[int], list[memoryview]]:
    """Return the number of rows of each table, and the payload that ``rows_in`` parses."""
    tensors = [rows.indices for rows in tables] + [rows.values for rows in tables]
    return [len(rows.indices) for rows in tables], [bytes_of(tensor) for tensor in tensors]


def rows_in(memory: Bytes, tables: Sequence[SparseTable], counts: Sequence[int]) -> list[IndexedRows]:
    """Parse a payload of sparse rows, and return the indices and values for each table.

    ``memory`` holds the row indices of all tables, followed by their values. ``counts`` gives the number of rows per
    table.
    """
    offset = 0
    indices = []
    result = []
    for count in counts:
        indices.append(tensor_view(memory, offset, count, torch.int64))
        offset += count * INDEX_BYTES
    for table, count, row_indices in zip(tables, counts, indices, strict=True):
        values = tensor_view(memory, offset, count * table.width, table.dtype).view(count, table.width)
        offset += count * table.row_bytes
        result.append(IndexedRows(row_indices, values))
    return result


def tensor_view(memory: Bytes, begin: int, numel: int, dtype: torch.dtype) -> Tensor:
    """Return a tensor that views ``numel`` elements of ``memory``, starting at byte ``begin``.

    The data is copied if its address is not aligned for ``dtype``.
    """
    if not numel:
        return torch.empty(0, dtype=dtype)
    if (memory.ctypes.data + begin) % dtype.itemsize:
        memory = memory[begin : begin + numel * dtype.itemsize].copy()
        begin = 0
    return torch.frombuffer(memory, dtype=dtype, count=numel, offset=begin)


def are_valid_indices(indices: Tensor, rows: int) -> bool:
    """Return True if all ``indices`` are valid indices into a table with ``rows`` rows."""
    return not len(indices) or bool(indices.numpy().view(np.uint64).max() < rows)  # a negative one wraps around


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the bytes of a tensor, copying only if it is not contiguous."""
    return byte_view(tensor.contiguous()).numpy().data


def shard_layouts(pattern: ParameterServer, facts: Facts) -> list[ShardLayout]:
    """Return the layout of each shard. The first shard also holds the running buffers."""
    dtypes = {p.name: getattr(torch, p.dtype) for p in facts.model.params}
    widths = {p.name: math.prod(p.shape[1:]) for p in facts.model.params if p.sparse}
    result = []
    for k, pieces in enumerate(pattern.pieces(facts)):
        tables = [SparseTable(p, widths[p.name], dtypes[p.name]) for p in pieces if p.name in widths]
        dense = [p for p in pieces if p.name not in widths]
        result.append(ShardLayout(dense, dtypes, [] if k else facts.model.running, tables))
    return result


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each 1-D source tensor into its target. Either may be on a GPU."""
    uses_numpy = torch.get_num_threads() == 1 and all(t.is_cpu for t in (*targets[:1], *sources[:1]))
    large = LARGE if uses_numpy else math.inf  # PyTorch copies with all threads, NumPy with one
    small = [k for k, target in enumerate(targets) if target.nbytes < large]
    if small:
        torch._foreach_copy_([targets[k] for k in small], [sources[k] for k in small])
    for target, source in zip(targets, sources, strict=True):
        if target.nbytes >= large:
            np.copyto(as_numpy_bytes(target), as_numpy_bytes(source))


def as_numpy_bytes(tensor: Tensor) -> Bytes:
    return cast(Bytes, tensor.detach().view(torch.uint8).numpy())


def pieces_with_widths(layout: ShardLayout) -> list[tuple[Piece, int]]:
    """Return a ``(piece, width)`` pair for each piece of the shard.

    Multiplying a piece's ``start`` and ``stop`` by the width gives element offsets. The width is 1 for dense pieces,
    and the row length for sparse tables.
    """
    return [*((piece, 1) for piece in layout.pieces), *((table.piece, table.width) for table in layout.tables)]
