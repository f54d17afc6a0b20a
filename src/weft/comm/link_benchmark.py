"""A benchmark of a link's latency and bandwidth. All ranks get the same result.

It uses ordinary collectives, so it works for any transport. Latency is measured with small messages. Bandwidth comes
from the time difference between a large transfer and one of half the size, which cancels out both the latency and any
initial burst that a rate limiter allows.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from weft.comm.link import Link
from weft.cost import LinkSpeed

if TYPE_CHECKING:
    import torch


class Effort(NamedTuple):
    """The limits on the time and memory that a link benchmark uses.

    Attributes:
        latency_s: Approximate time to spend on each latency measurement.
        transfer_s: Target duration of the bandwidth test, whose message size is doubled until it takes this long.
        max_bytes: Maximum message size of the bandwidth test.
    """

    latency_s: float
    transfer_s: float
    max_bytes: int


QUICK = Effort(latency_s=0.005, transfer_s=0.05, max_bytes=4 << 20)  # used before a run
THOROUGH = Effort(latency_s=0.1, transfer_s=0.25, max_bytes=32 << 20)
FIRST_BYTES = 256 << 10
HEAP_BYTES = THOROUGH.max_bytes + (1 << 16)  # shared memory that the benchmark needs
LATENCIES_PER_HOP = 8  # a ring needs two, so a transfer that takes this many is limited by the bandwidth
MAX_SAMPLES = 7
MIN_CALLS = 10
MAX_CALLS = 300


def measure(link: Link, effort: Effort, device: torch.device) -> LinkSpeed:
    """Measure the link's speed. All ranks must call this while the link is otherwise idle."""
    import torch

    small = torch.zeros(8, device=device)
    alpha = _small(link, effort, lambda: _all_reduce(link, small))
    if link.queue is None:
        alpha = min(alpha, _small(link, effort, lambda: link.all_gather(small)))
        buffer = link.allocate(effort.max_bytes // 4, torch.float32).to(device)
    else:
        effort = effort._replace(max_bytes=THOROUGH.max_bytes)  # NVLink is too fast to be timed with less
        buffer = torch.zeros(effort.max_bytes // 4, device=device)

    def transfer(nbytes: int) -> float:
        return _agreed(link, _timed(lambda: _all_reduce(link, buffer[: nbytes // 4]), device), device)

    nbytes = FIRST_BYTES
    transfer(nbytes)  # warms up the memory and the TCP congestion window
    target_s = max(effort.transfer_s, LATENCIES_PER_HOP * (link.world - 1) * alpha)
    while (slow := transfer(nbytes)) < target_s and 2 * nbytes <= effort.max_bytes:
        nbytes *= 2
    samples = max(1, min(MAX_SAMPLES, round(4 * effort.transfer_s / slow)))
    pairs = [(transfer(nbytes), transfer(nbytes // 2)) for _ in range(samples)]
    full_s, half_s = (min(column) for column in zip(*pairs, strict=True))  # noise only adds time
    # The lower bound includes latency. The upper bound removes a ring's 2 (n - 1) latencies, up to half of the time. It
    # is needed because noise in only the shorter transfers would inflate the estimate.
    sent = link.all_reduce_bytes(nbytes)
    least = sent / full_s
    most = sent / max(full_s / 2, full_s - 2 * (link.world - 1) * alpha)
    gained = sent - link.all_reduce_bytes(nbytes // 2)
    rate = min(most, max(least, gained / (full_s - half_s))) if full_s > half_s else least
    return LinkSpeed(alpha, 1 / _agreed(link, 1 / rate, device))


def _all_reduce(link: Link, tensor: torch.Tensor) -> None:
    """Sum ``tensor`` as gradients are summed. On NCCL, an ordinary call would add a round trip over Gloo."""
    import torch

    link.all_reduce_on_stream([tensor])
    if link.queue is not None:
        link.wait_for_gpu(torch.accelerator.current_stream().record_event())


def _small(link: Link, effort: Effort, call: Callable[[], object]) -> float:
    """Return the median duration of ``call`` in seconds. All ranks make the same number of calls."""
    import torch

    cpu = torch.device("cpu")
    for _ in range(3):
        call()
    first = _agreed(link, statistics.median(_timed(call, cpu) for _ in range(3)), cpu)
    calls = max(MIN_CALLS, min(MAX_CALLS, round(effort.latency_s / first)))
    return _agreed(link, statistics.median(_timed(call, cpu) for _ in range(calls)), cpu)


def _timed(call: Callable[[], object], device: torch.device) -> float:
    import torch

    begin = time.perf_counter()
    call()
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter() - begin


def _agreed(link: Link, seconds: float, device: torch.device) -> float:
    """Return the maximum of ``seconds`` over all ranks. This also synchronizes them for the next measurement."""
    import torch

    elapsed = torch.tensor([seconds], dtype=torch.float64, device=device)
    link.all_reduce([elapsed], op="max")
    return float(elapsed)
