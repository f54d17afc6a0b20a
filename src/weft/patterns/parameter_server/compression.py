"""Compression of the gradients and parameters sent between workers and servers. Small tensors stay uncompressed.

With a biased codec, a worker adds the compression error to its next gradient (see codecs/error_feedback.py). Workers
and servers each build an identical ``ShardCompressor``, so the layout never needs to be sent.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys
from weft.codecs.factory import build_codec, preload_kernels
from weft.codecs.spec import NONE, CodecSpec, is_compressed, parse
from weft.comm.send_buffers import Bytes
from weft.engine.context import Context
from weft.patterns.parameter_server.tensor_layout import ShardLayout, tensor_view

ALIGNED = 8  # the byte alignment of each span


class CodecSpan(NamedTuple):
    """A contiguous span of ``numel`` elements from byte ``begin`` of a flat buffer.

    ``codec`` is None if the span is sent uncompressed.
    """

    begin: int
    numel: int
    dtype: torch.dtype
    codec: Codec | None
    wire: torch.dtype  # the dtype of the codec's output

    @property
    def nbytes(self) -> int:
        """The encoded size at the codec's current stage of warm-up."""
        size = self.dtype.itemsize
        return self.numel * size if self.codec is None else self.codec.nbytes(self.numel, size)

    @property
    def padded_bytes(self) -> int:
        return math.ceil(self.nbytes / ALIGNED) * ALIGNED


class ShardCompressor:
    def __init__(
        self, layout: ShardLayout, shapes: Mapping[str, Sequence[int]], spec: CodecSpec, total_steps: int, seed: int
    ) -> None:
        self.seed = seed
        self.warmup = spec.warmup(total_steps)
        self.spans: list[CodecSpan] = []
        names = [piece.name for piece in layout.pieces]
        for dtype, begin, indices, sizes, *_ in layout.regions:
            real = dtype.is_floating_point
            encoded = [real and k < len(names) and is_compressed(shapes[names[k]]) for k in indices]
            entries = zip(encoded, indices, sizes, strict=True)
            for is_encoded, group in itertools.groupby(entries, key=lambda entry: entry[0]):
                held = [(k, numel) for _, k, numel in group]
                numel = sum(numel for _, numel in held)
                codec = None
                wire = dtype
                if is_encoded:
                    codec = build_codec(spec, [(names[k], torch.Size([n])) for k, n in held])
                    preload_kernels(spec, zeros := torch.zeros(numel, dtype=dtype))
                    wire = codec.encode(zeros, CodecKeys(seed, 0, 0)).dtype
                self.spans.append(CodecSpan(begin, numel, dtype, codec, wire))
                begin += numel * dtype.itemsize
        self.residuals: dict[int, Tensor] = {}  # error-feedback residuals, by span
        self.previous_residuals: dict[int, Tensor] = {}  # the residuals before the last call to ``pack``

    def packed_bytes(self, batch: int) -> int:
        """Return the compressed size of the shard at global batch ``batch``, in bytes.

        The size can change during the codecs' warmup, so this also sets their warmup progress to that batch.
        """
        done = min(1.0, batch / self.warmup) if self.warmup else 1.0
        total = 0
        for span in self.spans:
            if span.codec is not None:
                span.codec.warm_up(done)
            total += span.padded_bytes
        return total

    def pack(self, memory: Bytes, batch: int, share: int, feedback: bool) -> Bytes:
        """Compress a shard's flat buffer into a new array, without changing ``memory``.

        Args:
            batch: The index of the global batch. ``unpack`` needs the same value.
            share: The index of the local batch. ``unpack`` needs the same value.
            feedback: Whether to apply error feedback if the codec is biased.
        """
        keys = CodecKeys(self.seed, batch, share)
        packed = np.zeros(self.packed_bytes(batch), np.uint8)
        offset = 0
        for k, span in enumerate(self.spans):
            values = tensor_view(memory, span.begin, span.numel, span.dtype)
            payload = values if span.codec is None else self._encode(k, span.codec, values, keys, feedback)
            data = payload.view(torch.uint8).numpy()
            packed[offset : offset + len(data)] = data
            offset += span.padded_bytes
        return packed

    def _encode(self, k: int, codec: Codec, values: Tensor, keys: CodecKeys, feedback: bool) -> Tensor:
        if not (feedback and codec.biased):
            return codec.encode(values, keys)
        residual = self.residuals.setdefault(k, torch.zeros_like(values))
        self.previous_residuals[k] = residual.clone()
        return codec.encode_with_feedback(values, residual, keys)

    def rollback(self) -> None:
        """Roll the residuals back to their values before the last call to ``pack``."""
        self.residuals |= self.previous_residuals
        self.previous_residuals = {}

    def unpack(self, packed: Bytes, memory: Bytes, batch: int, share: int) -> None:
        """Decompress ``packed`` into the shard's flat buffer ``memory``."""
        given = torch.from_numpy(packed)
        offset = 0
        assert len(packed) == self.packed_bytes(batch)
        for span in self.spans:
            target = tensor_view(memory, span.begin, span.numel, span.dtype)
            payload = given[offset : offset + span.nbytes].view(span.wire)
            if span.codec is None:
                target.copy_(payload)
            else:
                span.codec.decode(payload, target, CodecKeys(self.seed, batch, share))
            offset += span.padded_bytes


def shard_compressors(ctx: Context, compress: str, layouts: Sequence[ShardLayout]) -> list[ShardCompressor]:
    """Return one compressor per shard, or an empty list if compression is disabled."""
    if compress == NONE:
        return []
    shapes = {p.name: p.shape for p in ctx.facts.model.params}
    return [ShardCompressor(layout, shapes, parse(compress), ctx.total_steps, ctx.config.seed) for layout in layouts]
