"""Measurement of a codec's compute time, including error feedback but not communication."""

from __future__ import annotations

import bisect
import functools
import itertools
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from weft.codecs.base import AllToAll, Codec, CodecKeys, Gather, Segments, mean_bytes
from weft.codecs.chunked_sum import chunked_if_smaller
from weft.codecs.error_feedback import CodecWrapper, ErrorFeedback
from weft.codecs.factory import build
from weft.codecs.momentum import Momentum
from weft.codecs.spec import parse
from weft.machine.linux import run_queue_time_s

MAX_ARRIVALS = 4  # payloads to decode in a measurement; each further one costs the same
MIN_RUNS = 4  # the first includes page faults, and any other may be disturbed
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
    """Return a sample of the parameter shapes for a benchmark, with at most about ``max_numel`` elements in total.

    It has a few whole tensors, because slivers of all of them would multiply the costs per tensor and per column when
    the time is scaled up. A tensor is picked in proportion to its size, and loses rows only if it is too large.
    """
    ordered = sorted(((name, torch.Size(shape)) for name, shape in shapes), key=lambda each: each[1].numel())
    ends = list(itertools.accumulate(shape.numel() for _, shape in ordered))
    if ends[-1] <= max_numel:
        return ordered

    def at(quantile: float) -> tuple[str, torch.Size]:
        return ordered[bisect.bisect(ends, quantile * ends[-1])]

    _, typical = at(0.5)
    count = max(1, max_numel // typical.numel())
    picked = dict(at((k + 0.5) / count) for k in range(count))
    share = min(1.0, max_numel / sum(shape.numel() for shape in picked.values()))
    return [(name, torch.Size((max(1, round(share * shape[0])), *shape[1:]))) for name, shape in picked.items()]


def measure(
    compress: str,
    segments: Segments,
    world: int,
    *,
    dtype: torch.dtype,
    device: torch.device,
    momentum: Momentum | None = None,
    steps: int = 0,
    reduces_chunks: bool = False,
    budget_s: float = 0.05,
    agree: Callable[[float], float] = lambda seconds: seconds,
) -> CodecSpeed:
    """Time a codec on random values that resemble gradients, and return the fastest of a few runs.

    Args:
        compress: Codec spec, such as "topk:0.01".
        steps: The length of the run, to time the codec at its average payload. With 0, there is no warm-up.
        reduces_chunks: Whether each rank reduces one chunk. That work counts as encoding.
        budget_s: Time after which no further run starts. At least ``MIN_RUNS`` are made.
        agree: Function that returns the maximum of a number over all workers. It is called before each run, so that all
            workers encode at the same time and stop after the same number of runs.
    """
    spec = parse(compress)
    given = _values(sum(shape.numel() for _, shape in segments), dtype, device)
    feedback = build(spec, segments, given, momentum=momentum if spec.takes_momentum else None)
    if reduces_chunks:
        world = min(world, MAX_ARRIVALS)  # the sample would otherwise have much smaller chunks than the model
        feedback.chunked = chunked_if_smaller(feedback.codec, len(given), world)
    warmup = spec.warmup(steps)
    average_step = _average_step(feedback.codec, given, steps, warmup)
    x = given.clone()
    runs = list[CodecSpeed]()
    started_s = time.perf_counter()
    while len(runs) < MAX_RUNS:
        x.copy_(given)
        if agree(time.perf_counter() - started_s) > budget_s and len(runs) >= MIN_RUNS:
            break
        if isinstance(feedback, ErrorFeedback):
            feedback.warmup = warmup
            feedback.exchanges = average_step
        runs.append(_run(feedback, x, CodecKeys(0, len(runs), 0), world))
    return min(runs[1:], key=lambda run: run.encode_s + run.decode_s)  # noise only adds time


def _average_step(codec: Codec, x: torch.Tensor, steps: int, warmup: int) -> int:
    """Return the first step whose payload is no larger than the run's average."""
    average = sum(mean_bytes(codec, len(x), x.element_size(), steps, warmup))

    def is_reached(step: int) -> bool:
        codec.warm_up(step / warmup)
        return sum(codec.sums(len(x), x.element_size())) <= average

    return bisect.bisect_left(range(warmup), True, key=is_reached)


@functools.lru_cache(maxsize=1)
def _values(numel: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    x = torch.randn(numel, dtype=dtype, generator=torch.Generator().manual_seed(0))
    return (x * x * x).to(device)


def _run(feedback: CodecWrapper, x: torch.Tensor, keys: CodecKeys, world: int) -> CodecSpeed:
    """Time one exchange. The work before its last communication request counts as encoding, the rest as decoding."""
    arrivals = 1
    gathers = False
    exchanging = feedback.exchange(x, keys, world)
    begin = _now(x)
    request = next(exchanging)
    while True:
        encoded_s = _now(x)
        answer = None
        if isinstance(request, AllToAll):
            sent_rows = request.rows
            answer = [sent_rows[0]] * world
        elif isinstance(request, Gather) and feedback.chunked:
            answer = [request.payload, *sent_rows[1:]]
        elif isinstance(request, Gather):
            arrivals = min(world, MAX_ARRIVALS)
            gathers = True
            answer = [request.payload] * arrivals
        try:
            request = exchanging.send(answer)
        except StopIteration:
            return CodecSpeed(encoded_s - begin, (_now(x) - encoded_s) / arrivals, gathers)


def _now(x: torch.Tensor) -> float:
    if x.is_cuda:
        torch.cuda.synchronize(x.device)
        return time.perf_counter()
    # Leave out the waits for a CPU. One of them can be longer than the sample's run, and would be scaled up with it.
    while True:
        queued_s = run_queue_time_s()
        now = time.perf_counter()
        if run_queue_time_s() == queued_s:
            return now - queued_s
