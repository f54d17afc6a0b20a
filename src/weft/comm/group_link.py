"""The link of a group whose members can change. ``regroup`` has the rendezvous that forms the next group."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from weft.comm.collectives import RingLink, as_bytes
from weft.comm.endpoint import Endpoint, Place, Receiving, allocate
from weft.comm.framing import Head, Meta, decode_meta
from weft.comm.link import DEADLINE_S, Posted
from weft.cost import AUTO
from weft.errors import CommError, PeerLost

if TYPE_CHECKING:
    from torch import Tensor

PLACE_BITS = 32  # low bits of a sequence number, for the position within a group; 0 marks the rendezvous
POSTED = (1 << PLACE_BITS) - 1  # the position of all frames that are not part of a collective


class PeerGroup(NamedTuple):
    """A group of processes that a rendezvous agreed on. ``members`` holds the process IDs in rank order."""

    number: int
    members: tuple[int, ...]


class GroupLink(RingLink):
    """A link among the processes of one ``PeerGroup``. Closing it leaves the endpoint open for the next group.

    Its calls raise PeerLost when a peer is lost or any process requests a new group.
    """

    def __init__(
        self, endpoint: Endpoint, group: PeerGroup, deadline_s: float = DEADLINE_S, collective: str = AUTO
    ) -> None:
        rank = group.members.index(endpoint.member)
        super().__init__(
            endpoint, rank, len(group.members), deadline_s=deadline_s, collective=collective, members=group.members
        )
        self.group = group
        self._seq = group.number << PLACE_BITS
        self._posted_seq = self._seq | POSTED
        self._fetches: Sequence[Tensor] | None = None  # the ``like`` argument, while ``fetch`` runs
        self._arriving: list[tuple[Receiving, Posted]] = []

    def post(self, rank: int, tag: str, tensors: Sequence[Tensor] = ()) -> None:
        payload = [as_bytes(tensor.cpu()) for tensor in tensors]
        with self._exchanging():
            self._endpoint.isend(self._ids[rank], self._posted_seq, Meta("post", tag=tag).encode(), payload)
        self.traffic.sent(sum(map(len, payload)))

    def fetch(self, like: Sequence[Tensor], wait_s: float = 0.0) -> list[Posted]:
        with self._exchanging():
            self._fetches = like
            self._endpoint.poll(self._peer_ids, "a check for messages")
            if wait_s and not any(receiving.done for receiving, _ in self._arriving):
                begin = time.monotonic()
                self._endpoint.serve(wait_s)
                self.traffic.waited(begin, time.monotonic())
            self._fetches = None
        arrived = [message for receiving, message in self._arriving if receiving.done]
        self._arriving = [each for each in self._arriving if not each[0].done]
        return [m._replace(tensors=[t.to(template.device) for t, template in zip(m.tensors, like)]) for m in arrived]

    @contextmanager
    def _exchanging(self) -> Iterator[None]:
        """Time an operation that is not a collective, and mark the link as broken if it fails."""
        if self._error is not None:
            raise self._error
        begin = time.monotonic()
        waited = self.traffic.wait_s
        try:
            yield
        except CommError as error:
            self.fail(error)
            raise
        self.traffic.busy_s += time.monotonic() - begin - (self.traffic.wait_s - waited)

    def _take_posted(self, peer: int, head: Head, like: Sequence[Tensor]) -> None:
        tensors = [tensor.new_empty(tensor.shape, device="cpu") for tensor in like] if head.payload_bytes else []
        receiving = self._endpoint.irecv(peer, lambda head: [as_bytes(tensor) for tensor in tensors])
        self._arriving.append((receiving, Posted(self._ids.index(peer), decode_meta(head.meta).tag, tensors)))

    def fail(self, error: CommError) -> None:
        self._error = self._error or error

    def close(self) -> None:
        """Do nothing, because this link does not own the endpoint."""

    def _receive(self, rank: int, place: Place, filled: Any = None) -> Receiving:
        def of_this_group(head: Head) -> Any:
            if is_rendezvous(head) or group_number(head) != self.group.number:
                raise self._regroup_error(head.sender)
            return place(head)

        return super()._receive(rank, of_this_group, filled)

    def _on_unclaimed(self, peer: int, head: Head) -> None:
        if is_rendezvous(head):
            raise self._regroup_error(peer)
        if group_number(head) != self.group.number or peer not in self.group.members:
            self._endpoint.irecv(peer, allocate)  # discard a stale frame from an earlier group
        elif head.seq != self._posted_seq:
            super()._on_unclaimed(peer, head)
        elif self._fetches is not None:
            self._take_posted(peer, head, self._fetches)

    def _regroup_error(self, peer: int) -> PeerLost:
        return PeerLost(f"Process {peer} requested a new group.", (peer,))


def group_number(head: Head) -> int:
    """Return the number of the group that the frame was sent in or refers to."""
    return head.seq >> PLACE_BITS


def is_rendezvous(head: Head) -> bool:
    """Return True if the frame is a message of the rendezvous."""
    return not head.seq & ((1 << PLACE_BITS) - 1)
