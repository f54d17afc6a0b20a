"""Tracing of communication: records each call on a link as a timed span, and aligns the clocks of the ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from weft.comm.link import Link, T, WrappedLink
from weft.comm.trace_spans import Clock, Spans, clock, clock_offset

if TYPE_CHECKING:
    import torch
    from torch import Tensor

ROUNDS = 8


def measure_clock(link: Link, device: torch.device, own: Clock, now: Callable[[], float] = clock) -> Clock:
    """Return a copy of the clock ``own`` with its offset from rank 0's clock filled in. All ranks must call this."""
    import torch

    if link.world == 1:
        return own
    names = link.all_gather(torch.tensor(list(own.boot.encode()), dtype=torch.int64, device=device))
    rounds: list[tuple[float, float]] = []
    for _ in range(ROUNDS):
        begin = now()
        link.barrier()
        rounds.append((begin, now()))
    gathered = link.all_gather(torch.tensor(rounds, dtype=torch.float64, device=device))
    first = [(float(begin), float(end)) for begin, end in gathered[0].tolist()]
    offset_s, error_s = (0.0, 0.0) if link.rank == 0 else clock_offset(rounds, first)
    over = bytes(names[0].tolist()).decode()
    return msgspec.structs.replace(own, over=over, offset_s=offset_s, error_s=error_s)


class TracedLink(WrappedLink):
    """A link wrapper that records a span for each call and for each wait within a call."""

    def __init__(self, link: Link, spans: Spans) -> None:
        super().__init__(link)
        self.traffic.on_wait = lambda begin, end: spans.add("wait", begin, end)
        self._spans = spans

    def _intercept(self, name: str, call: Callable[..., T], *inputs: Tensor, output: Tensor | None = None) -> T | None:
        begin = clock()
        result = call(*inputs)
        if name != "post":  # it only queues the message
            self._spans.add(name, begin, clock())
        return result
