"""Functions that build a codec, with its error feedback, from a parsed codec spec."""

from __future__ import annotations

import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, GatheredCodec, Segments
from weft.codecs.error_feedback import CodecWrapper, ErrorFeedback, MomentumCorrection
from weft.codecs.fused.codecs import MIN_NUMEL, FusedInt8, FusedQsgd, FusedSign, FusedTopK, kernels_for
from weft.codecs.half_precision import Cast
from weft.codecs.low_bit_topk import LowBitTopK
from weft.codecs.momentum import Momentum, RunningMomentum
from weft.codecs.powersgd import PowerSgd
from weft.codecs.sparsify import RandomBlocks, RandomK, Sparsifier
from weft.codecs.spec import CODECS, CodecSpec
from weft.errors import UnknownName


def build_codec(spec: CodecSpec, segments: Segments, seed: int = 0) -> Codec:
    a = spec.arguments
    match spec.name:
        case "bf16" | "fp16":
            return Cast(spec.name)
        case "int8":
            return FusedInt8()
        case "qsgd":
            return FusedQsgd(a["levels"])
        case "sign":
            return FusedSign(segments)
        case "topk" if a["values"].startswith("int"):
            return LowBitTopK(a["ratio"], bits=int(a["values"][-1]))
        case "topk":
            return FusedTopK(a["ratio"], full=a["values"] == "full")
        case "dgc":
            return FusedTopK(a["ratio"])
        case "randomk":
            return RandomK(a["ratio"])
        case "blocks":
            return RandomBlocks(a["ratio"])
        case "powersgd":
            return PowerSgd(a["rank"], segments, seed)
    raise UnknownName.of("codec", spec.name, list(CODECS))


def preload_kernels(spec: CodecSpec, like: Tensor, momentum: Momentum | None = None) -> None:
    """Load or compile the kernels that a codec uses on ``like``, so that this does not count as training time."""
    shape = torch.Size([MIN_NUMEL])
    codec = build_codec(spec, [("", shape)])
    keys = CodecKeys(0, 0, 0)
    if not isinstance(codec, GatheredCodec) or isinstance(codec, LowBitTopK) or not kernels_for(like):
        return
    x, residual = like.new_zeros(2, *shape)
    codec.decode(codec.encode(x, keys), x, keys)
    if momentum is not None and isinstance(codec, Sparsifier):
        codec.encode_with_momentum(x, residual, RunningMomentum(momentum, x), keys)
    else:
        codec.encode_with_feedback(x, residual, keys)


def build(
    spec: CodecSpec,
    segments: Segments,
    like: Tensor,
    *,
    seed: int = 0,
    momentum: Momentum | None = None,
    warmup: int = 0,
) -> CodecWrapper:
    """Build the codec for ``spec``, with error feedback if it needs it.

    Args:
        like: Flat tensor that holds ``segments``. It determines the residual's size, dtype and device.
        momentum: Momentum taken over from the task's optimizer. It is used only if the codec benefits from it.
        warmup: Number of exchanges until the codec reaches its target compression.
    """
    codec = build_codec(spec, segments, seed)
    preload_kernels(spec, like, momentum)
    if not codec.biased:
        return CodecWrapper(codec)
    if momentum is not None and spec.takes_momentum:
        assert isinstance(codec, Sparsifier)
        return MomentumCorrection(codec, momentum, warmup, segments, like)
    return ErrorFeedback(codec, segments, like, warmup)
