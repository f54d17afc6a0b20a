"""The division of a flat tensor into one chunk per rank, each of which a quantizer encodes separately."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from weft.codecs.base import GatheredCodec
from weft.codecs.quantize import MIN_ELEMENTS_PER_SCALE, MatrixLayout, Sign
from weft.utils.arithmetic import ceil_div

TILE_ROWS = 128  # with this many rows, column scales cost an eighth of a bit per element


class Tile(NamedTuple):
    """A rectangular part of a matrix in a flat tensor."""

    start: int
    rows: int
    columns: int
    stride: int  # the length of the matrix's rows

    def view(self, flat: Tensor) -> Tensor:
        return flat[self.start :].as_strided((self.rows, self.columns), (self.stride, 1))


class Chunk:
    """The elements that one rank reduces, with their codec and the size of their payload."""

    def __init__(self, tiles: Sequence[Tile], codec: GatheredCodec) -> None:
        self.tiles = tiles
        self.codec = codec
        self.sizes = [tile.rows * tile.columns for tile in tiles]
        self.nbytes = codec.nbytes(sum(self.sizes))

    @contextmanager
    def elements(self, flat: Tensor) -> Iterator[Tensor]:
        """Yield this chunk of ``flat`` as a contiguous tensor, whose changes reach ``flat`` by the end of the block."""
        if all(tile.columns == tile.stride for tile in self.tiles):
            yield flat.narrow(0, self.tiles[0].start if self.tiles else 0, sum(self.sizes))
            return
        views = [tile.view(flat) for tile in self.tiles]
        packed = flat.new_empty(sum(self.sizes))
        parts = [part.view_as(view) for part, view in zip(torch.split(packed, self.sizes), views, strict=True)]
        torch._foreach_copy_(parts, views)
        yield packed
        torch._foreach_copy_(views, parts)


def split_into_chunks(codec: GatheredCodec, numel: int, world: int) -> list[Chunk]:
    """Return ``world`` chunks of about equal size. Their codecs share the buffers of ``codec``."""
    codec = copy.copy(codec)
    codec.whole_numel = numel
    if isinstance(codec, Sign):
        return _tiled_chunks(codec, world)
    bounds = pairwise(numel * rank // world for rank in range(world + 1))
    return [Chunk([Tile(start, stop - start, 1, 1)], codec) for start, stop in bounds]


def _tiled_chunks(whole: Sign, world: int) -> list[Chunk]:
    """Cut wide matrices into vertical strips, and give each rank consecutive rows of the strips.

    Training suffers if a chunk lacks its matrix's column scales, and for a few long rows they would outweigh the signs.
    """
    tiles: list[list[Tile]] = [[] for _ in range(world)]
    codecs = [copy.copy(whole) for _ in range(world)]
    for codec in codecs:
        codec.tables = []
        codec.numel = 0
    share = ceil_div(whole.numel, world)
    min_width = max(MIN_ELEMENTS_PER_SCALE, math.isqrt(share), share // TILE_ROWS)
    assigned = 0
    for table in whole.tables:
        strips = max(1, table.columns // min_width)
        for left, right in pairwise(table.columns * k // strips for k in range(strips + 1)):
            width = right - left
            row = 0
            while row < table.rows:
                # A row belongs to the rank in whose share it begins.
                rank, used = divmod(assigned, share)
                rows = min(table.rows - row, math.ceil((share - used) / width))
                tiles[rank].append(Tile(table.start + row * table.columns + left, rows, width, table.columns))
                codec = codecs[rank]
                factors = min(table.row_factors, rows), min(table.column_factors, width)
                codec.tables.append(MatrixLayout(codec.numel, rows, width, *factors))
                codec.numel += rows * width
                assigned += rows * width
                row += rows
    return [Chunk(*each) for each in zip(tiles, codecs, strict=True)]
