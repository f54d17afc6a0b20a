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

from weft.codecs.base import Codec, Keys
from weft.codecs.factory import build_codec, preload_kernels
from weft.codecs.spec import NONE, Spec, is_compressed, parse
from weft.comm.send_buffers import Bytes
from weft.patterns.context import Context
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
        self, flat: ShardLayout, shapes: Mapping[str, Sequence[int]], spec: Spec, total_steps: int, seed: int
    ) -> None:
        self.seed = seed
        self.warmup = spec.warmup(total_steps)
        self.runs: list[CodecSpan] = []
        names = [piece.name for piece in flat.pieces]
        for dtype, begin, places, sizes, *_ in flat.kinds:
            real = dtype.is_floating_point
            encoded = [real and k < len(names) and is_compressed(shapes[names[k]]) for k in places]
            for is_encoded, own in itertools.groupby(zip(encoded, places, sizes, strict=True), key=lambda one: one[0]):
                held = [(k, numel) for _, k, numel in own]
                numel, codec, wire = sum(numel for _, numel in held), None, dtype
                if is_encoded:
                    codec = build_codec(spec, [(names[k], torch.Size([n])) for k, n in held])
                    preload_kernels(spec, zeros := torch.zeros(numel, dtype=dtype))
                    wire = codec.encode(zeros, Keys(seed, 0, 0)).dtype
                self.runs.append(CodecSpan(begin, numel, dtype, codec, wire))
                begin += numel * dtype.itemsize
        self.residuals: dict[int, Tensor] = {}  # error-feedback residuals, by span
        self.before: dict[int, Tensor] = {}  # the residuals before the last call to ``pack``

    def at(self, batch: int) -> int:
        """Return the compressed size of the shard at global batch ``batch``, in bytes.

        The size can change during the codecs' warmup, so this also sets their warmup progress to that batch.
        """
        done = min(1.0, batch / self.warmup) if self.warmup else 1.0
        total = 0
        for run in self.runs:
            if run.codec is not None:
                run.codec.warm_up(done)
            total += run.padded_bytes
        return total

    def pack(self, memory: Bytes, batch: int, share: int, feedback: bool) -> Bytes:
        """Compress a shard's flat buffer into a new array, without changing ``memory``."""
        keys = Keys(self.seed, batch, share)
        packed, at = np.zeros(self.at(batch), np.uint8), 0
        for k, run in enumerate(self.runs):
            values = tensor_view(memory, run.begin, run.numel, run.dtype)
            payload = values if run.codec is None else self._encode(k, run.codec, values, keys, feedback)
            data = payload.view(torch.uint8).numpy()
            packed[at : at + len(data)] = data
            at += run.padded_bytes
        return packed

    def _encode(self, k: int, codec: Codec, values: Tensor, keys: Keys, feedback: bool) -> Tensor:
        if not (feedback and codec.biased):
            return codec.encode(values, keys)
        residual = self.residuals.setdefault(k, torch.zeros_like(values))
        self.before[k] = residual.clone()
        return codec.encode_with_feedback(values, residual, keys)

    def take_back(self) -> None:
        """Roll the residuals back to their values before the last call to ``pack``."""
        self.residuals |= self.before
        self.before = {}

    def unpack(self, packed: Bytes, memory: Bytes, batch: int, share: int) -> None:
        """Decompress ``packed`` into the shard's flat buffer ``memory``."""
        given, at = torch.from_numpy(packed), 0
        assert len(packed) == self.at(batch)
        for run in self.runs:
            target = tensor_view(memory, run.begin, run.numel, run.dtype)
            payload = given[at : at + run.nbytes].view(run.wire)
            if run.codec is None:
                target.copy_(payload)
            else:
                run.codec.decode(payload, target, Keys(self.seed, batch, share))
            at += run.padded_bytes


def shard_compressors(ctx: Context, compress: str, all_flats: Sequence[ShardLayout]) -> list[ShardCompressor]:
    """Return one compressor per shard, or an empty list if compression is disabled."""
    if compress == NONE:
        return []
    shapes = {p.name: p.shape for p in ctx.facts.params}
    return [ShardCompressor(flat, shapes, parse(compress), ctx.total_steps, ctx.config.seed) for flat in all_flats]
