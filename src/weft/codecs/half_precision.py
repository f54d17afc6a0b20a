"""Half-precision codecs, which send each element as bfloat16 or float16 and are summed with an all-reduce."""

from __future__ import annotations

import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, Scratch, piece_numel


class Cast(Codec):
    """A codec that casts tensors to bf16 or fp16.

    bf16 has float32's range and 8 bits of precision. fp16 has 11 bits, overflows above 65504 and underflows below 6e-8.
    Values are not scaled, because agreeing on a scale across ranks would take another collective.
    """

    linear = True
    biased = False

    def __init__(self, name: str) -> None:
        self.name = name  # type: ignore[misc]
        self.dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}[name]
        self._scratch = Scratch()

    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        return self._scratch("payload", len(x), self.dtype, x.device).copy_(x)

    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
        step = piece_numel(out)  # adding mixed dtypes would allocate a full-size temporary
        for start in range(0, len(out), step):
            part = out[start : start + step]
            work = self._scratch.temporary("work", len(part), out)
            part.add_(work.copy_(payload[start : start + step]), alpha=alpha)

    def decode(self, payload: Tensor, out: Tensor, keys: CodecKeys) -> None:
        out.copy_(payload)

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        return 2 * numel
