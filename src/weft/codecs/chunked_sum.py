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

from collections.abc import Sequence

import torch
from torch import Tensor

from weft.codecs.base import AllToAll, Codec, CodecKeys, Exchanging, Gather, GatheredCodec
from weft.codecs.chunks import split_into_chunks
from weft.codecs.quantize import Blocks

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
        codec = self.chunks[0].codec
        if not x.is_cpu and isinstance(codec, Blocks):
            stack = ChunkStack(codec, [sum(chunk.sizes) for chunk in self.chunks], self.row_bytes)
            return stack.exchange(x, keys, residual)
        return self._exchange_each(x, keys, world, residual)

    def _exchange_each(self, x: Tensor, keys: CodecKeys, world: int, residual: Tensor | None) -> Exchanging:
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


class ChunkStack:
    """The same exchange for GPUs, with a number of kernels that does not grow with the number of ranks.

    It pads the chunks with zeros to the rows of one matrix, which a block quantizer encodes at once.
    """

    def __init__(self, codec: Blocks, sizes: list[int], row_bytes: int) -> None:
        self.codec = codec
        self.sizes = sizes
        self.row_bytes = row_bytes
        self.width = codec.num_blocks(max(sizes)) * codec.block
        self.scale_bytes = 4 * codec.num_blocks(self.width)

    def exchange(self, x: Tensor, keys: CodecKeys, residual: Tensor | None) -> Exchanging:
        rank = keys.rank
        size = self.sizes[rank]
        has_feedback = residual is not None
        matrix = self._stack(x if residual is None else x.add_(residual))
        rows = self._encode(matrix, keys, has_feedback)
        if residual is not None:
            self._unstack(matrix, residual)
        del matrix  # other buckets reuse its memory in the meantime
        received = yield AllToAll(rows)
        assert received is not None

        matrix = self._decode(received, x, keys)
        matrix[rank, :size] = torch.split(x, self.sizes)[rank]  # uncompressed, and with its residual
        matrix = matrix.sum(0, keepdim=True)
        second_keys = keys._replace(rank=len(self.sizes) + rank)  # each rounding needs independent noise
        (row,) = self._encode(matrix, second_keys, has_feedback)
        if residual is not None:
            torch.split(residual, self.sizes)[rank].copy_(matrix[0, :size])
        del matrix
        sums = yield Gather(row)
        assert sums is not None

        self._unstack(self._decode(sums, x, keys), x)

    def _stack(self, flat: Tensor) -> Tensor:
        matrix = flat.new_zeros(len(self.sizes), self.width)
        torch._foreach_copy_(self._without_padding(matrix), torch.split(flat, self.sizes))
        return matrix

    def _unstack(self, matrix: Tensor, flat: Tensor) -> None:
        torch._foreach_copy_(torch.split(flat, self.sizes), self._without_padding(matrix))

    def _without_padding(self, matrix: Tensor) -> list[Tensor]:
        return [row[:size] for row, size in zip(matrix, self.sizes, strict=True)]

    def _encode(self, matrix: Tensor, keys: CodecKeys, has_feedback: bool) -> Tensor:
        """Return a message of scales and codes for each row. Feedback leaves the error in ``matrix``."""
        flat = matrix.view(-1)
        payload = self.codec.encode(flat, keys)
        if has_feedback:
            self.codec.add_to(flat, payload, keys, alpha=-1.0)
        scales, codes = (part.view(torch.uint8).view(len(matrix), -1) for part in self.codec.parts(payload, flat))
        return torch.cat([scales, codes[:, : self.row_bytes - self.scale_bytes]], 1)

    def _decode(self, messages: Sequence[Tensor], like: Tensor, keys: CodecKeys) -> Tensor:
        rows = torch.stack(list(messages))
        matrix = like.new_empty(len(rows), self.width)
        padding = self.codec.nbytes(self.width) - self.row_bytes
        codes = torch.nn.functional.pad(rows[:, self.scale_bytes :], (0, padding))
        self.codec.decode(torch.cat([rows[:, : self.scale_bytes].flatten(), codes.flatten()]), matrix.view(-1), keys)
        if self.codec.bits < 8:  # a code of 0 then stands for the lowest level
            matrix[:, max(self.sizes) :] = 0.0
        return matrix


def chunked_if_smaller(codec: Codec, numel: int, world: int) -> ChunkedSum | None:
    """Return the exchange by chunks if it sends fewer bytes than an all-gather, or else None.

    The choice ignores a transport's headers, so that all links give the same result.
    """
    assert isinstance(codec, GatheredCodec)
    if not 2 < world <= numel:
        return None
    chunked = ChunkedSum(codec, numel, world)
    return chunked if 2 * chunked.row_bytes < codec.nbytes(numel) else None
