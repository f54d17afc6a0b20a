"""Asynchronous pairwise averaging (AD-PSGD, Lian et al. 2018, arXiv 1710.06952).

A peer offers its model to a neighbor and continues training. Between two steps, the neighbor moves halfway toward the
offered model and replies with that change. The first peer then applies the opposite change. A peer does not answer
offers while its own is pending, so each exchange is atomic and preserves the sum over all peers. Offers only go from
lower to higher ranks. This prevents deadlocks without the bipartite graph that the paper requires.

A peer that falls behind skips batches until it has caught up. At an evaluation, a checkpoint or the end of the run, the
fastest peer therefore only waits for the others to finish their current step.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec
import torch
from torch import Tensor

from weft.comm.grace_period import GRACE
from weft.comm.link import timeout_error
from weft.engine.update import Update
from weft.patterns.gossip.mixing import Mixing
from weft.patterns.gossip.peer import Peer

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from weft.patterns.gossip.pattern import Gossip

MAX_LAG_ROUNDS = 32  # a peer that lags by more rounds than this skips batches, which keeps the learning rates similar
WAIT_S = 0.2

PairMessageKind = Literal["offer", "answer", "barrier", "stop"]


class PairHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of a message between two peers.

    A "barrier" message announces that the sender is waiting at ``step`` and makes no offers until all peers arrive. A
    "stop" message is a barrier that also ends the run.
    """

    kind: PairMessageKind
    step: int


class Received(NamedTuple):
    sender: int
    tensors: list[Tensor]
    due_s: float  # the arrival time on the simulated clock


class PairAveraging(Mixing):
    def __init__(self, replica: Peer, pattern: Gossip) -> None:
        super().__init__(replica, pattern)
        rank = self.link.rank
        rounds = range(len(self.graph.rounds))
        self.partners = [k for number in rounds for k in self.graph.receivers(rank, number) if k > rank]
        self.num_offers = 0
        self.open_offer: tuple[int, float] | None = None  # the partner and the time of the offer
        self.answer: Received | None = None
        self.offers: list[Received] = []  # incoming offers, at most one per peer
        self.at_barrier: dict[int, PairHeader] = {}  # by rank
        self.stop_at: int | None = None

    def gradients(self, update: Update) -> Update:
        return update if self.replica.is_skipping else super().gradients(update)

    def after_step(self, step: int) -> None:
        if self.stop_at is None and not self.replica.is_skipping:
            self._receive(0.0)
            self._average(self.replica.clock_s)
            if self.replica.ctx.stop_requested() or any(header.kind == "stop" for header in self.at_barrier.values()):
                self._barrier("stop")
            elif self.open_offer is not None:
                self._check_deadline([self.open_offer[0]], self.open_offer[1], "its answer to an offer")
            elif step % self.every == 0 and self.partners and not self.at_barrier:
                self._offer()
        self.stop = step == self.stop_at

    def flush(self) -> None:
        if self.replica.local_model is None and self.stop_at is None:
            self._barrier("barrier")
        super().flush()

    def _offer(self) -> None:
        partner = self.partners[self.num_offers % len(self.partners)]
        self.num_offers += 1
        if not self.network.loses(self.link.rank, partner, self.replica.step):
            self._fill_buffers()
            self._post(partner, "offer", [flat.clone() for flat in self.flat.buffers])
            self.open_offer = partner, time.monotonic()

    @torch.no_grad()
    def _average(self, now_s: float) -> None:
        """Apply the reply to this peer's pending offer, and then reply to the offers of other peers.

        Messages whose simulated arrival time is later than ``now_s`` stay queued.
        """
        if self.answer is not None and self.answer.due_s <= now_s:
            self._fill_buffers()
            self._move(self.answer.sender, self.answer.tensors, -1.0)
            self.open_offer = self.answer = None
        while self.open_offer is None and self.offers and self.offers[0].due_s <= now_s:
            sender, delta, _ = self.offers.pop(0)
            self._fill_buffers()
            torch._foreach_sub_(delta, self.flat.buffers)
            torch._foreach_mul_(delta, 0.5)
            self._move(sender, delta, 1.0)
            self._post(sender, "answer", delta)

    def _move(self, partner: int, delta: list[Tensor], sign: float) -> None:
        torch._foreach_add_(self.flat.buffers, delta, alpha=sign)
        self._copy_to_model()
        self._count_contributions({partner: 0.5})

    def _barrier(self, kind: PairMessageKind) -> None:
        """Wait until all peers have reached the barrier and this peer has no pending exchange."""
        replica = self.replica
        started_s = time.monotonic()
        all_ranks = range(self.link.world)
        for rank in all_ranks:
            if rank != self.link.rank:
                self._post(rank, kind)
        self.at_barrier[self.link.rank] = PairHeader(kind, replica.step)
        while True:
            self._average(float("inf"))
            missing = {*all_ranks} - self.at_barrier.keys()
            if not missing and self.open_offer is not None:
                missing = {self.open_offer[0]}
            if not missing:
                break
            self._check_deadline(missing, started_s, "the global average")
            self._receive(WAIT_S)
        if any(header.kind == "stop" for header in self.at_barrier.values()):
            replica.skip_until = max(header.step for header in self.at_barrier.values())
            self.stop_at = replica.skip_until + 1  # the most advanced peer may be too far into its step to stop there
        self.at_barrier.clear()

    def _post(self, rank: int, kind: PairMessageKind, tensors: Sequence[Tensor] = ()) -> None:
        self.link.post(rank, msgspec.json.encode(PairHeader(kind, self.replica.step)).decode(), tensors)

    def _receive(self, wait_s: float) -> None:
        replica = self.replica
        for sender, tag, tensors in self.link.fetch(self.flat.buffers, wait_s):
            header = msgspec.json.decode(tag, type=PairHeader)
            if header.kind in ("barrier", "stop"):
                self.at_barrier[sender] = header
                replica.skip_until = max(replica.skip_until, header.step)
                continue
            replica.skip_until = max(replica.skip_until, header.step - MAX_LAG_ROUNDS * self.every)
            due_s = replica.clock_s + self.network.seconds(sender, self.link.rank, header.step)
            if header.kind == "offer":
                self.offers.append(Received(sender, tensors, due_s))
            else:
                self.answer = Received(sender, tensors, due_s)

    def _check_deadline(self, ranks: Collection[int], started_s: float, doing: str) -> None:
        if time.monotonic() - started_s > self.link.deadline_s and self.answer is None and GRACE.is_over:
            error = timeout_error(sorted(ranks), self.link.deadline_s, doing)
            self.link.fail(error)
            raise error
