"""The sums that a ``TorchDistLink`` computes itself, from the values of all ranks.

The order of the additions decides the last bits of the result. It must not change, or a resume would not be bit-exact.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from weft.comm.collectives import reduce_into, sum_in_order
from weft.comm.link import Op
from weft.cost import SLOT_HEAD_BYTES, slot_bytes

if TYPE_CHECKING:
    from torch import Tensor

MAX_SEQUENTIAL = 16  # the most ranks whose values are reduced one by one
GLOO_SEGMENT_BYTES = 1 << 20


def reduce_rows(parts: Tensor, op: Op) -> Tensor:
    """Reduce the rows of ``parts`` into the first one, and return it. The order is the same on every processor."""
    while len(parts) > MAX_SEQUENTIAL:
        half = len(parts) // 2
        reduce_into(op, parts[:half], parts[-half:], out=parts[:half])
        parts = parts[:-half]
    total, *rest = parts.unbind()
    for part in rest:
        reduce_into(op, total, part, out=total)
    return total


def sum_like_gloo(rows: Tensor, rank: int, out: Tensor) -> None:
    """Sum ``rows``, of shape (world, n), to the bits that row ``rank`` has after an all-reduce on a Gloo link.

    Gloo's ring cuts the whole input into one chunk per rank, and the chunks can be slightly longer than the rows. Chunk
    c begins at rank c - 1, and passes through the ranks in descending order. ``rows`` may be overwritten.
    """
    world, width = rows.shape
    if rows.nbytes <= slot_bytes(world) - SLOT_HEAD_BYTES:  # such an all-reduce does not use the ring
        out.copy_(reduce_rows(rows, "sum"))
        return
    segments_per_chunk = max(2, math.ceil(rows.nbytes / GLOO_SEGMENT_BYTES / world))
    chunk_numel = segments_per_chunk * math.ceil(width / segments_per_chunk)
    start = 0
    while start < width:
        chunk, offset = divmod(rank * width + start, chunk_numel)
        part = slice(start, start + chunk_numel - offset)
        sum_in_order([rows[(chunk - k) % world, part] for k in range(1, world + 1)], out[part])
        start = part.stop
