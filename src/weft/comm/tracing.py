"""Tracing of communication: records each call on a link as a timed span, and aligns the clocks of the ranks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from weft.comm.link import Link, Op, WrappedLink
from weft.comm.trace_spans import Clock, Spans, clock, clock_offset

if TYPE_CHECKING:
    import torch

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

    def all_reduce(self, buffers: Sequence[torch.Tensor], op: Op = "sum") -> None:
        begin = clock()
        self._link.all_reduce(buffers, op)
        self._spans.add("all_reduce", begin, clock())

    def mix(self, buffers: Sequence[torch.Tensor], takes: Mapping[int, float], gives: Collection[int]) -> None:
        begin = clock()
        self._link.mix(buffers, takes, gives)
        self._spans.add("mix", begin, clock())

    def collect(self, tensor: torch.Tensor, takes: Collection[int], gives: Collection[int]) -> dict[int, torch.Tensor]:
        begin = clock()
        came = self._link.collect(tensor, takes, gives)
        self._spans.add("collect", begin, clock())
        return came

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        begin = clock()
        gathered = self._link.all_gather(tensor)
        self._spans.add("all_gather", begin, clock())
        return gathered

    def all_gather_into(self, whole: torch.Tensor, mine: torch.Tensor) -> None:
        begin = clock()
        self._link.all_gather_into(whole, mine)
        self._spans.add("all_gather", begin, clock())

    def reduce_scatter(self, mine: torch.Tensor, given: torch.Tensor) -> None:
        begin = clock()
        self._link.reduce_scatter(mine, given)
        self._spans.add("reduce_scatter", begin, clock())

    def broadcast(self, buffers: Sequence[torch.Tensor], root: int = 0) -> None:
        begin = clock()
        self._link.broadcast(buffers, root)
        self._spans.add("broadcast", begin, clock())

    def send(self, tensor: torch.Tensor) -> None:
        begin = clock()
        self._link.send(tensor)
        self._spans.add("send", begin, clock())

    def receive(self) -> torch.Tensor:
        begin = clock()
        message = self._link.receive()
        self._spans.add("receive", begin, clock())
        return message

    def barrier(self) -> None:
        begin = clock()
        self._link.barrier()
        self._spans.add("barrier", begin, clock())
