"""Decentralized rendezvous, in which the processes agree on a new group after some have left or joined.

Groups are numbered consecutively, and the protocol has two messages. A process sends CALL to all reachable peers to
request the next group. It does so when it loses a peer, wants to join, or receives a CALL itself. Once every connected
peer has sent a CALL, the process with the lowest ID announces the new group with FORM.

An unresponsive peer is left out after the timeout, and can rejoin later by sending a CALL. If a peer is lost during the
rendezvous, some processes may already have formed a group with it, so the rendezvous restarts with the next number.

Frames of earlier groups are discarded. Connections preserve order, so no such frame can arrive after its sender's CALL.
In a network partition, each side forms its own group, and the delayed CALLs merge the groups once the network recovers.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from weft.comm.collectives import RingLink, as_bytes
from weft.comm.endpoint import Endpoint, Lost, Place, Receiving, allocate
from weft.comm.framing import Head, Meta, decode_meta
from weft.comm.link import DEADLINE_S, Posted
from weft.cost import AUTO
from weft.errors import CommError, DeadlineExceeded, PeerLost

if TYPE_CHECKING:
    from torch import Tensor

CALL, FORM = "calls all together", "forms a group"
PLACE_BITS = 32  # low bits of a sequence number, for the position within a group; 0 marks CALL and FORM
POSTED = (1 << PLACE_BITS) - 1  # the position of all frames that are not part of a collective
POLL_S = 0.05
CONNECT_S = 1.0  # how long to wait for a process that another one has announced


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
        return [m._replace(tensors=[t.to(own.device) for t, own in zip(m.tensors, like)]) for m in arrived]

    @contextmanager
    def _exchanging(self) -> Iterator[None]:
        """Time an operation that is not a collective, and mark the link as broken if it fails."""
        if self._error is not None:
            raise self._error
        begin, waited = time.monotonic(), self.traffic.wait_s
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
    """Return True if the frame is a rendezvous message (CALL or FORM)."""
    return not head.seq & ((1 << PLACE_BITS) - 1)


def regroup(endpoint: Endpoint, last: PeerGroup | None, patience_s: float) -> PeerGroup:
    """Run a rendezvous and return the new group, which is the same on all of its processes.

    Args:
        last: This process's previous group, or None for a process that is joining.
        patience_s: How long to wait for a peer that is connected but silent.

    Raises:
        CommError: If the processes cannot agree.
    """
    return _Rendezvous(endpoint, last, patience_s).form()


class RendezvousMessage(NamedTuple):
    """The body of a CALL or FORM message.

    Attributes:
        members: The sender's previous group in a CALL, or the new group in a FORM.
        there: Addresses of the sender and its connected peers.
    """

    members: tuple[int, ...]
    there: dict[int, tuple[str, int]]


class _Rendezvous:
    def __init__(self, endpoint: Endpoint, last: PeerGroup | None, patience_s: float) -> None:
        self.endpoint, self.patience_s = endpoint, patience_s
        self.own = last.members if last is not None else ()
        self.proposed: PeerGroup | None = None
        self.dialed: dict[int, float] = {}  # peers being dialed, and when to stop waiting for each
        self._call((last.number if last is not None else 0) + 1)

    def _call(self, number: int) -> None:
        """Reset the state to begin the rendezvous for group ``number``."""
        self.number = number
        self.heard: dict[int, tuple[int, ...]] = {self.endpoint.member: self.own}  # each caller's previous group
        self.notified = set[int]()
        self.proposed = None
        self.until = time.monotonic() + self.patience_s

    def form(self) -> PeerGroup:
        endpoint = self.endpoint
        endpoint.cancel_receives()
        endpoint.on_unclaimed = self._on_unclaimed
        give_up = time.monotonic() + 5 * self.patience_s
        while (formed := self._formed()) is None:
            endpoint.serve(POLL_S)
            if time.monotonic() > give_up:
                raise DeadlineExceeded(
                    f"The rendezvous after a process left or joined timed out after {5 * self.patience_s:g} s. The "
                    f"processes that responded ({sorted(self.heard)}) did not agree on a new group.",
                    (),
                )
        endpoint.on_unclaimed = None
        return formed

    def _formed(self) -> PeerGroup | None:
        """Advance the rendezvous, and return the new group if it is complete or None otherwise.

        The process with the lowest ID announces the group once all connected peers have sent a CALL or the timeout has
        expired.
        """
        lost = {event.peer for event in self.endpoint.take_events() if isinstance(event, Lost)}
        waits_in_vain = self.proposed is not None and not self._all_proposed_called() and time.monotonic() > self.until
        if lost & self.notified or waits_in_vain:
            self._call(self.number + 1)
        there = {*self.endpoint.peers, self.endpoint.member}
        for peer in there - self.notified - {self.endpoint.member}:
            self._send(peer, CALL, self.own)
        self.notified = there
        self.heard = {member: last for member, last in self.heard.items() if member in there}
        self.dialed = {peer: at for peer, at in self.dialed.items() if peer not in there and time.monotonic() < at}
        is_complete = (self.heard.keys() == there and not self.dialed) or time.monotonic() > self.until
        if min(self.heard) == self.endpoint.member and is_complete:
            members = rank_order(self.heard)
            for peer in self.endpoint.peers:
                self._send(peer, FORM, members)
            return PeerGroup(self.number, members)
        return self.proposed if self._all_proposed_called() else None

    def _all_proposed_called(self) -> bool:
        return self.proposed is not None and set(self.proposed.members) <= self.heard.keys()

    def _send(self, peer: int, what: str, members: tuple[int, ...]) -> None:
        message = RendezvousMessage(members, dict(self.endpoint.addresses))
        try:
            meta = Meta(what, tag=msgspec.json.encode(message).decode()).encode()
            self.endpoint.isend(peer, self.number << PLACE_BITS, meta)
        except PeerLost:  # the peer has already disconnected
            pass

    def _on_unclaimed(self, peer: int, head: Head) -> None:
        """Handle a frame that no receive has claimed."""
        number = group_number(head)
        if not is_rendezvous(head) and number >= self.number:
            return  # leave it for the link of the group being formed
        self.endpoint.irecv(peer, allocate)
        if not is_rendezvous(head):
            return  # a stale frame of an earlier group
        meta = decode_meta(head.meta)
        members, there = msgspec.json.decode(meta.tag, type=RendezvousMessage)
        self._reach(there)
        if meta.op == CALL and number > self.number:
            self._call(number)
        if number != self.number:
            return
        if meta.op == CALL:
            self.heard[peer] = members
        elif self.endpoint.member in members:
            self.proposed = PeerGroup(number, members)
            self.until = time.monotonic() + min(CONNECT_S, self.patience_s)
        else:  # the group was formed without this process
            self._call(number + 1)

    def _reach(self, there: Mapping[int, tuple[str, int]]) -> None:
        """Connect to any late-joining processes that are not connected yet. ``there`` maps process IDs to addresses.

        In each pair, only the process with the lower ID opens the connection. If both did so at once, each might keep
        the connection that the other drops. A restarted process reconnects by itself.
        """
        joined = self.endpoint.learn(there)
        if unknown := {peer for peer in joined if peer > self.endpoint.member} - {*self.endpoint.peers}:
            for peer in unknown - self.endpoint.reach(unknown):
                self.dialed.setdefault(peer, time.monotonic() + CONNECT_S)


def rank_order(heard: Mapping[int, tuple[int, ...]]) -> tuple[int, ...]:
    """Return the process IDs of the new group in rank order, given each process's previous group in ``heard``.

    Members of the largest previous group come first and keep their order. New processes come last.
    """
    # Groups that differ only in lost processes count as one, so that rank 0 keeps its rank.
    heard = {member: tuple(each for each in last if each in heard) for member, last in heard.items()}
    group_sizes = Counter(heard.values())

    def place(member: int) -> tuple[Any, ...]:
        last = heard[member]
        return not last, -group_sizes[last], last, last.index(member) if member in last else member

    return tuple(sorted(heard, key=place))
