"""Measurement of a codec's compute time, including error feedback but not communication."""

from __future__ import annotations

import functools
import math
import statistics
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from weft.codecs.base import CodecKeys, Gather, Segments
from weft.codecs.error_feedback import CodecWrapper
from weft.codecs.factory import build
from weft.codecs.momentum import Momentum
from weft.codecs.spec import parse

MAX_ARRIVALS = 4  # payloads to decode in a measurement; each further one costs the same
MAX_RUNS = 9


class CodecSpeed(NamedTuple):
    """A codec's encoding and decoding times, in seconds.

    ``decode_s`` is the time for one payload. If ``gathers`` is True, an exchange decodes one payload per rank.
    Otherwise it decodes a single summed payload.
    """

    encode_s: float
    decode_s: float
    gathers: bool


def sample_segments(shapes: Sequence[tuple[str, Sequence[int]]], max_numel: int) -> Segments:
    """Return scaled-down parameter shapes for a benchmark, with about ``max_numel`` elements in total.

    Only dim 0 is reduced. Shapes that already fit are left unchanged.
    """
    share = min(1.0, max_numel / max(1, sum(math.prod(shape) for _, shape in shapes)))
    return [
        (name, torch.Size((max(1, round(share * shape[0])), *shape[1:])) if shape else torch.Size(()))
        for name, shape in shapes
    ]


def measure(
    compress: str,
    segments: Segments,
    world: int,
    *,
    dtype: torch.dtype,
    device: torch.device,
    momentum: Momentum | None = None,
    budget_s: float = 0.05,
    agree: Callable[[float], float] = lambda seconds: seconds,
) -> CodecSpeed:
    """Time a codec on random values that resemble gradients, and return the medians of a few runs.

    Args:
        compress: Codec spec, such as "topk:0.01".
        budget_s: Time after which no further run starts. At least two runs are made.
        agree: Function that returns the maximum of a number over all workers. It is called before each run, so that all
            workers encode at the same time and stop after the same number of runs.
    """
    spec = parse(compress)
    given = _values(sum(shape.numel() for _, shape in segments), dtype, device)
    feedback = build(spec, segments, given, momentum=momentum if spec.takes_momentum else None)
    x, runs, started_s = given.clone(), list[CodecSpeed](), time.perf_counter()
    while len(runs) < MAX_RUNS:
        x.copy_(given)
        if agree(time.perf_counter() - started_s) > budget_s and len(runs) >= 2:
            break
        runs.append(_run(feedback, x, CodecKeys(0, len(runs), 0), world))
    warm = runs[1:]  # the first run includes page faults
    return CodecSpeed(
        statistics.median(run.encode_s for run in warm),
        statistics.median(run.decode_s for run in warm),
        warm[0].gathers,
    )


@functools.lru_cache(maxsize=1)
def _values(numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    x = torch.randn(numel, dtype=dtype, generator=torch.Generator().manual_seed(0))
    return (x * x * x).to(device)


def _run(feedback: CodecWrapper, x: torch.Tensor, keys: CodecKeys, world: int) -> CodecSpeed:
    """Time one exchange. The work before its last communication request counts as encoding, the rest as decoding."""
    arrivals, gathers = 1, False
    exchanging = feedback.exchange(x, keys, world)
    begin = _now(x)
    request = next(exchanging)
    while True:
        encoded_s = _now(x)
        answer = None
        if isinstance(request, Gather):
            arrivals, gathers = min(world, MAX_ARRIVALS), True
            answer = [request.payload] * arrivals
        try:
            request = exchanging.send(answer)
        except StopIteration:
            return CodecSpeed(encoded_s - begin, (_now(x) - encoded_s) / arrivals, gathers)


def _now(x: torch.Tensor) -> float:
    if x.is_cuda:
        torch.cuda.synchronize(x.device)
    return time.perf_counter()
