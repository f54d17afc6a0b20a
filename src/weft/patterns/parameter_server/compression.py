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
from weft.patterns.parameter_server.tensor_layout import ShardLayout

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


class ShardCompressor:
    def __init__(
        self, flat: ShardLayout, shapes: Mapping[str, Sequence[int]], spec: Spec, total_steps: int, seed: int
    ) -> None:
        self.flat, self.spec, self.seed = flat, spec, seed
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
                    wire = codec.encode(zeros, self.keys(0, 0)).dtype
                self.runs.append(CodecSpan(begin, numel, dtype, codec, wire))
                begin += numel * dtype.itemsize
        self.residuals: dict[int, Tensor] = {}  # error-feedback residuals, by span
        self.before: dict[int, Tensor] = {}  # the residuals before the last call to ``pack``

    def keys(self, batch: int, share: int) -> Keys:
        return Keys(self.seed, batch, share)

    def at(self, batch: int) -> int:
        """Return the compressed size of the shard at global batch ``batch``, in bytes.

        The size can change during the codecs' warmup, so this also sets their warmup progress to that batch.
        """
        done = min(1.0, batch / self.warmup) if self.warmup else 1.0
        total = 0
        for run in self.runs:
            if run.codec is not None:
                run.codec.warm_up(done)
            total += self._nbytes(run)
        return total

    def _nbytes(self, run: CodecSpan) -> int:
        size = run.dtype.itemsize
        nbytes = run.numel * size if run.codec is None else run.codec.nbytes(run.numel, size)
        return math.ceil(nbytes / ALIGNED) * ALIGNED

    def pack(self, memory: Bytes, batch: int, share: int, feedback: bool) -> Bytes:
        """Compress a shard's flat buffer into a new array, without changing ``memory``."""
        packed, at, whole = np.zeros(self.at(batch), np.uint8), 0, torch.from_numpy(memory)
        for k, run in enumerate(self.runs):
            values = whole[run.begin : run.begin + run.numel * run.dtype.itemsize].view(run.dtype)
            payload = values if run.codec is None else self._encode(k, run.codec, values, batch, share, feedback)
            data = payload.view(torch.uint8).numpy()
            packed[at : at + len(data)] = data
            at += self._nbytes(run)
        return packed

    def _encode(self, k: int, codec: Codec, values: Tensor, batch: int, share: int, feedback: bool) -> Tensor:
        if not (feedback and codec.biased):
            return codec.encode(values, self.keys(batch, share))
        residual = self.residuals.setdefault(k, torch.zeros_like(values))
        self.before[k] = residual.clone()
        return codec.encode_with_feedback(values, residual, self.keys(batch, share))

    def take_back(self) -> None:
        """Roll the residuals back to their values before the last call to ``pack``."""
        self.residuals |= self.before
        self.before = {}

    def unpack(self, packed: Bytes, memory: Bytes, batch: int, share: int) -> None:
        """Decompress ``packed`` into the shard's flat buffer ``memory``."""
        given, whole, at = torch.from_numpy(packed), torch.from_numpy(memory), 0
        assert len(packed) == self.at(batch)
        for run in self.runs:
            target = whole[run.begin : run.begin + run.numel * run.dtype.itemsize].view(run.dtype)
            size = run.dtype.itemsize
            if run.codec is None:
                target.copy_(given[at : at + run.numel * size].view(run.dtype))
            else:
                payload = given[at : at + run.codec.nbytes(run.numel, size)].view(run.wire)
                run.codec.decode(payload, target, self.keys(batch, share))
            at += self._nbytes(run)


def shard_compressors(
    compress: str, all_flats: Sequence[ShardLayout], shapes: Mapping[str, Sequence[int]], total_steps: int, seed: int
) -> list[ShardCompressor]:
    """Return one compressor per shard, or an empty list if compression is disabled."""
    if compress == NONE:
        return []
    return [ShardCompressor(flat, shapes, parse(compress), total_steps, seed) for flat in all_flats]
