"""How the pieces of tensors that one server holds lie in memory, and on the wire."""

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
from weft.patterns.facts import BufferFact, Facts
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.sharding import Piece

PLACE = 8  # bytes of a row's number
NOTHING = torch.empty(0)
LARGE = 1 << 22  # bytes: memcpy writes so much past the cache, and torch does not


class Kind(NamedTuple):
    """All that is of one ``dtype``: from which byte on, ``places`` of how many numbers each, ``numel`` in all. ``trained`` of them come first."""

    dtype: torch.dtype
    begin: int
    places: list[int]
    sizes: list[int]
    numel: int
    trained: int


class Flat:
    """Pieces of tensors end to end in memory, those of one dtype together, and after the parameters the running buffers: what travels
    between a worker and this server, in one stretch of ``nbytes``. Of ``tables`` (pieces of sparse parameters) only rows do. Both sides
    make it of the same facts."""

    def __init__(
        self,
        pieces: Sequence[Piece],
        dtypes: Mapping[str, torch.dtype],
        running: Sequence[BufferFact],
        tables: Sequence[Table] = (),
    ) -> None:
        self.pieces, self.running, self.tables = list(pieces), list(running), list(tables)
        held: list[tuple[torch.dtype, int]] = [(dtypes[p.name], p.stop - p.start) for p in pieces]
        held += [(dtype := dtype_of(b), b.nbytes // dtype.itemsize) for b in running]
        # wide types first: each begins at a multiple of its size
        order = sorted(range(len(held)), key=lambda k: (-held[k][0].itemsize, str(held[k][0]), k))
        self.kinds: list[Kind] = []
        self.nbytes = 0
        for dtype, own in itertools.groupby(order, key=lambda k: held[k][0]):
            places = list(own)
            sizes = [held[k][1] for k in places]
            trained = sum(held[k][1] for k in places if k < len(pieces))
            self.kinds.append(Kind(dtype, self.nbytes, places, sizes, sum(sizes), trained))
            self.nbytes += sum(sizes) * dtype.itemsize

    def views(self, memory: Bytes) -> tuple[list[Tensor], list[Tensor]]:
        """Flat tensors of each piece, and of each running buffer, in such memory."""
        tensors = [NOTHING] * (len(self.pieces) + len(self.running))
        for kind in self.kinds:
            whole = numbers_in(memory, kind.begin, kind.numel, kind.dtype)
            for k, tensor in zip(kind.places, whole.split_with_sizes(kind.sizes), strict=True):
                tensors[k] = tensor
        return tensors[: len(self.pieces)], tensors[len(self.pieces) :]

    def parameters(self, memory: Bytes) -> list[Tensor]:
        """All pieces of one dtype as one tensor."""
        return [numbers_in(memory, kind.begin, kind.trained, kind.dtype) for kind in self.kinds if kind.trained]

    def memory(self) -> Bytes:
        return np.zeros(self.nbytes, np.uint8)

    def holds(self, lent: memoryview | None) -> bool:
        """It is such memory, as its sender has it."""
        return lent is not None and len(lent) == self.nbytes


class Table(NamedTuple):
    """Rows ``piece.start`` to ``piece.stop`` of a sparse parameter, each ``width`` numbers."""

    piece: Piece
    width: int
    dtype: torch.dtype

    @property
    def row_bytes(self) -> int:
        return self.width * self.dtype.itemsize


class SomeRows(NamedTuple):
    """``places`` (K,) int64 in a table; ``values`` (K, width)."""

    places: Tensor
    values: Tensor


def rows_bytes(tables: Sequence[Table], counts: Sequence[int]) -> int:
    return sum(count * (PLACE + table.row_bytes) for table, count in zip(tables, counts, strict=True))


def rows_in(memory: Bytes, tables: Sequence[Table], counts: Sequence[int]) -> list[SomeRows]:
    """Each table's rows in ``memory``, which holds the row indices of all tables followed by the values of all."""
    at, places, result = 0, [], []
    for count in counts:
        places.append(numbers_in(memory, at, count, torch.int64))
        at += count * PLACE
    for table, count, own in zip(tables, counts, places, strict=True):
        values = numbers_in(memory, at, count * table.width, table.dtype).view(count, table.width)
        at += count * table.row_bytes
        result.append(SomeRows(own, values))
    return result


def numbers_in(memory: Bytes, begin: int, numel: int, dtype: torch.dtype) -> Tensor:
    """A copy where they do not begin at a multiple of their size. One call of torch: a slice and two views take three times as long, and a small step is
    made of such calls."""
    if not numel:
        return torch.empty(0, dtype=dtype)
    if begin % dtype.itemsize:
        memory, begin = memory[begin : begin + numel * dtype.itemsize].copy(), 0
    return torch.frombuffer(memory, dtype=dtype, count=numel, offset=begin)


def are_places(places: Tensor, rows: int) -> bool:
    """Whether all of them are places in a table of so many rows."""
    return not len(places) or bool((places.min() >= 0) & (places.max() < rows))


def bytes_of(tensor: Tensor) -> memoryview:
    """The bytes of a tensor's numbers; a copy only where they do not lie end to end."""
    return byte_view(tensor.contiguous()).numpy().data


def dtype_of(fact: BufferFact) -> torch.dtype:
    return cast(torch.dtype, getattr(torch, fact.dtype))


def flats(pattern: ParameterServer, facts: Facts) -> list[Flat]:
    """Each server's. The first has the running buffers, too."""
    dtypes = {p.name: cast(torch.dtype, getattr(torch, p.dtype)) for p in facts.params}
    widths = {p.name: math.prod(p.shape[1:]) for p in facts.params if p.sparse}
    result = []
    for k, pieces in enumerate(pattern.pieces(facts)):
        tables = [Table(p, widths[p.name], dtypes[p.name]) for p in pieces if p.name in widths]
        dense = [p for p in pieces if p.name not in widths]
        result.append(Flat(dense, dtypes, [] if k else facts.running, tables))
    return result


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Flat tensors, each into its own."""
    large = LARGE if torch.get_num_threads() == 1 else math.inf  # torch copies with all of its threads, numpy with one
    small = [k for k, target in enumerate(targets) if target.nbytes < large]
    if small:
        torch._foreach_copy_([targets[k] for k in small], [sources[k] for k in small])
    for target, source in zip(targets, sources, strict=True):
        if target.nbytes >= large:
            np.copyto(numbers_of(target), numbers_of(source))


def numbers_of(flat: Tensor) -> Bytes:
    return cast(Bytes, flat.detach().view(torch.uint8).numpy())


def held_of(flat: Flat) -> list[tuple[Piece, int]]:
    """Every piece, and how many numbers are one of its."""
    return [*((piece, 1) for piece in flat.pieces), *((table.piece, table.width) for table in flat.tables)]
