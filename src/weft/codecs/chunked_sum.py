"""A compressed all-reduce in which each rank reduces one chunk, as in 1-bit Adam (Tang et al. 2021, arXiv 2102.02888).

    all-to-all    rank i sends C(x_i[j] + e_i[j]) to each other rank j
    reduce        s_j = x_j[j] + the sum of what rank j has received
    all-gather    rank j sends C(s_j + e_j[j]) to all ranks

After each compression C, its error replaces the part of the residual e that went into it. A rank sends about two
payloads in all, where a plain all-gather sends one for every other rank.

Unlike the paper, a rank does not compress the term that it would send to itself. That frees e_j[j] for the error of the
second compression. The residuals of all ranks therefore still add up to what has not been applied, and can be loaded
with any buckets and any number of ranks.
"""

from __future__ import annotations

import torch
from torch import Tensor

from weft.codecs.base import AllToAll, Codec, CodecKeys, Exchanging, Gather, GatheredCodec
from weft.codecs.chunks import split_into_chunks

ALIGNMENT = 4  # payloads begin with float32 scales


class ChunkedSum:
    """The exchange of a flat tensor of ``numel`` elements among ``world`` ranks."""

    def __init__(self, codec: GatheredCodec, numel: int, world: int) -> None:
        self.chunks = split_into_chunks(codec, numel, world)
        longest = max(chunk.nbytes for chunk in self.chunks)
        #: The size of every message. Collectives are fastest with equal sizes, so shorter payloads are padded.
        self.row_bytes = longest + -longest % ALIGNMENT

    def exchange(self, x: Tensor, keys: CodecKeys, world: int, residual: Tensor | None = None) -> Exchanging:
        """Sum ``x`` over all ranks in place. See ``Codec.exchange``."""
        rows = x.new_zeros(world, self.row_bytes, dtype=torch.uint8)
        others = [rank for rank in range(world) if rank != keys.rank]

        def encode(owner: int, values: Tensor) -> None:
            chunk = self.chunks[owner]
            own_keys = keys._replace(rank=keys.rank * world + owner)  # each rounding needs independent noise
            if residual is None:
                rows[owner, : chunk.nbytes] = chunk.codec.encode(values, own_keys)
                return
            with chunk.elements(residual) as error:
                rows[owner, : chunk.nbytes] = chunk.codec.encode_with_feedback(values, error, own_keys)

        for rank in others:
            with self.chunks[rank].elements(x) as values:
                encode(rank, values)
        terms = yield AllToAll(rows)
        assert terms is not None

        own_chunk = self.chunks[keys.rank]
        with own_chunk.elements(x) as total:
            for rank in others:
                own_chunk.codec.add_to(total, terms[rank][: own_chunk.nbytes], keys)
            encode(keys.rank, total)
        sums = yield Gather(rows[keys.rank])
        assert sums is not None

        # A rank also decodes its own chunk, so that all ranks have the same bits.
        for chunk, payload in zip(self.chunks, sums, strict=True):
            with chunk.elements(x) as values:
                chunk.codec.decode(payload[: chunk.nbytes], values, keys)


def chunked_if_smaller(codec: Codec, numel: int, world: int) -> ChunkedSum | None:
    """Return the exchange by chunks if it sends fewer bytes than an all-gather, or else None.

    The choice ignores a transport's headers, so that all links give the same result.
    """
    assert isinstance(codec, GatheredCodec)
    if not 2 < world <= numel:
        return None
    chunked = ChunkedSum(codec, numel, world)
    return chunked if 2 * chunked.row_bytes < codec.nbytes(numel) else None
