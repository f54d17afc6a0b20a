"""Asynchronous pair averaging (AD-PSGD, Lian et al. 2018, arXiv 1710.06952): two neighbours take the mean of their models, and neither waits for the other.

A peer offers its model to a neighbour and trains on. Between two of its own steps the neighbour goes half of the way towards the offer, and answers how far
that was; the first goes as far the other way. While its offer is open a peer answers none, so each exchange is a whole mean of two, and the sum over all peers
stays. Offers go from lower to higher ranks: then no circle of peers can wait for each other, and the graph need not be bipartite as in the paper.

A peer that falls behind skips its batches until it has caught up. So when the first one comes to an evaluation, a save or the end, it waits for no more than the
step that the others are at.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec
import torch
from torch import Tensor

from weft.comm.link import late_error
from weft.patterns.gossip.mixing import Mixing, Peer
from weft.patterns.update import Update

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from weft.patterns.gossip.pattern import Gossip

MOST_BEHIND = 32  # rounds: a peer that hears of one further ahead skips batches, so that learning rates stay alike
WAIT_S = 0.2

Kind = Literal["offer", "answer", "barrier", "stop"]


class Header(msgspec.Struct, frozen=True, array_like=True):
    """After "barrier" the sender offers nothing until all have come to its ``step``; "stop" also asks all to end the run there."""

    kind: Kind
    step: int


class Received(NamedTuple):
    sender: int
    tensors: list[Tensor]
    due_s: float  # by the simulated clock


class PairAveraging(Mixing):
    def __init__(self, replica: Peer, pattern: Gossip) -> None:
        super().__init__(replica, pattern)
        rank, rounds = self.link.rank, range(len(self.graph.rounds))
        self.partners = [k for number in rounds for k in self.graph.gives(rank, number) if k > rank]
        self.num_offers = 0
        self.open_offer: tuple[int, float] | None = None  # to whom, and since when
        self.answer: Received | None = None
        self.offers: list[Received] = []  # of others, at most one of each
        self.at_barrier: dict[int, Header] = {}  # by rank
        self.stop_at: int | None = None

    def gradients(self, update: Update) -> Update:
        return update if self.replica.skips else super().gradients(update)

    def parameters(self, step: int) -> None:
        if self.stop_at is None and not self.replica.skips:
            self._receive(0.0)
            self._average(self.replica.clock_s)
            if self.replica.ctx.stop_requested() or any(told.kind == "stop" for told in self.at_barrier.values()):
                self._barrier("stop")
            elif self.open_offer is not None:
                self._check_deadline([self.open_offer[0]], self.open_offer[1], "answer an offer")
            elif step % self.every == 0 and self.partners and not self.at_barrier:
                self._offer()
        self.stop = step == self.stop_at

    def flush(self) -> None:
        if self.replica.own is None and self.stop_at is None:
            self._barrier("barrier")
        super().flush()

    def _offer(self) -> None:
        partner = self.partners[self.num_offers % len(self.partners)]
        self.num_offers += 1
        if not self.network.loses(self.link.rank, partner, self.replica.step):
            self._fill()
            self._post(partner, "offer", [flat.clone() for flat in self.flat.buffers])
            self.open_offer = partner, time.monotonic()

    @torch.no_grad()
    def _average(self, now_s: float) -> None:
        """Take the answer to this peer's offer, then answer those of others, as far as they have arrived by ``now_s``."""
        if self.answer is not None and self.answer.due_s <= now_s:
            self._fill()
            self._move(self.answer.sender, self.answer.tensors, -1.0)
            self.open_offer = self.answer = None
        while self.open_offer is None and self.offers and self.offers[0].due_s <= now_s:
            sender, way, _ = self.offers.pop(0)
            self._fill()
            torch._foreach_sub_(way, self.flat.buffers)
            torch._foreach_mul_(way, 0.5)
            self._move(sender, way, 1.0)
            self._post(sender, "answer", way)

    def _move(self, partner: int, way: list[Tensor], sign: float) -> None:
        torch._foreach_add_(self.flat.buffers, way, alpha=sign)
        self._take()
        self._count({partner: 0.5})

    def _barrier(self, kind: Kind) -> None:
        """Wait until no exchange is under way with this peer, and nobody will begin one."""
        replica, begun, all_ranks = self.replica, time.monotonic(), range(self.link.world)
        for rank in all_ranks:
            if rank != self.link.rank:
                self._post(rank, kind)
        self.at_barrier[self.link.rank] = Header(kind, replica.step)
        while True:
            self._average(float("inf"))
            missing = {*all_ranks} - self.at_barrier.keys()
            if not missing and self.open_offer is not None:
                missing = {self.open_offer[0]}
            if not missing:
                break
            self._check_deadline(missing, begun, "the mean of all")
            self._receive(WAIT_S)
        if any(told.kind == "stop" for told in self.at_barrier.values()):
            replica.skips_to = max(told.step for told in self.at_barrier.values())
            self.stop_at = replica.skips_to + 1  # the furthest may be past the point of its step at which it could stop
        self.at_barrier.clear()

    def _post(self, rank: int, kind: Kind, tensors: Sequence[Tensor] = ()) -> None:
        self.link.post(rank, msgspec.json.encode(Header(kind, self.replica.step)).decode(), tensors)

    def _receive(self, wait_s: float) -> None:
        replica = self.replica
        for sender, tag, tensors in self.link.fetch(self.flat.buffers, wait_s):
            header = msgspec.json.decode(tag, type=Header)
            if header.kind in ("barrier", "stop"):
                self.at_barrier[sender] = header
                replica.skips_to = max(replica.skips_to, header.step)
                continue
            replica.skips_to = max(replica.skips_to, header.step - MOST_BEHIND * self.every)
            due_s = replica.clock_s + self.network.seconds(sender, self.link.rank, header.step)
            if header.kind == "offer":
                self.offers.append(Received(sender, tensors, due_s))
            else:
                self.answer = Received(sender, tensors, due_s)

    def _check_deadline(self, ranks: Collection[int], since: float, doing: str) -> None:
        if time.monotonic() - since > self.link.deadline_s and self.answer is None:
            error = late_error(sorted(ranks), self.link.deadline_s, doing)
            self.link.fail(error)
            raise error
