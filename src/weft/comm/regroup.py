"""Who goes on together when members are lost or come, without anybody in the middle.

Members that exchange all the time form a group, which has a number. Whoever loses one of the others, or wants to come in, calls all that it can reach together, to form
the group of the next number; so does whoever is called. When all have called that are there, the first of them says who belongs to the new group. One that is silent is
waited for until the deadline, and then left out; it comes in again when it calls. If one is lost meanwhile, some may have begun as a group with it already: so
all are called anew, for the next number.

What was sent in an earlier group is thrown away: connections keep the order of frames, so that nothing of it can come after its sender has called. Where a network was cut in
two, each half forms a group of its own, and what each had called into the other half brings them together when it gets through.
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
from weft.errors import CommError, DeadlineExceeded, PeerLost

if TYPE_CHECKING:
    from torch import Tensor

CALL, FORM = "calls all together", "forms a group"
PLACE_BITS = 32  # of a frame's sequence number, for its place within the group: 0 is of one that calls or forms
POSTED = (1 << PLACE_BITS) - 1  # the place of all frames that belong to no collective
LOOK_S = 0.05
MEET_S = 1.0  # to hear from a member of whom another has told


class PeerGroup(NamedTuple):
    """``members``: who is rank 0, 1, ... in it."""

    number: int
    members: tuple[int, ...]


class GroupLink(RingLink):
    """Joins the members of a group, over an endpoint that outlives it. It breaks, with PeerLost, when a member is lost and when somebody calls all together."""

    def __init__(self, endpoint: Endpoint, group: PeerGroup, deadline_s: float = DEADLINE_S) -> None:
        rank = group.members.index(endpoint.member)
        super().__init__(endpoint, rank, len(group.members), deadline_s=deadline_s, members=group.members)
        self.group = group
        self._seq = group.number << PLACE_BITS
        self._posted_seq = self._seq | POSTED
        self._fetches: Sequence[Tensor] | None = None  # while it does: what the tensors of a message are like
        self._arriving: list[tuple[Receiving, Posted]] = []

    def post(self, rank: int, tag: str, tensors: Sequence[Tensor] = ()) -> None:
        payload = [as_bytes(tensor.cpu()) for tensor in tensors]
        with self._exchanging():
            self._endpoint.isend(self._ids[rank], self._posted_seq, Meta("post", tag=tag).encode(), payload)
        self.traffic.messages += 1
        self.traffic.bytes_sent += sum(map(len, payload))

    def fetch(self, like: Sequence[Tensor], wait_s: float = 0.0) -> list[Posted]:
        with self._exchanging():
            self._fetches = like
            self._endpoint.look(self._others, "a look for messages")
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
        """Outside of collectives: keeps the time, and the error that breaks the link."""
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
        """The endpoint is somebody else's."""

    def _receive(self, rank: int, place: Place, filled: Any = None) -> Receiving:
        def of_this_group(head: Head) -> Any:
            if calls(head) or number_of(head) != self.group.number:
                raise self._called(head.sender)
            return place(head)

        return super()._receive(rank, of_this_group, filled)

    def _see_unclaimed(self, peer: int, head: Head) -> None:
        if calls(head):
            raise self._called(peer)
        if number_of(head) != self.group.number or peer not in self.group.members:
            self._endpoint.irecv(peer, allocate)  # of an earlier group, from one that was silent for long
        elif head.seq != self._posted_seq:
            super()._see_unclaimed(peer, head)
        elif self._fetches is not None:
            self._take_posted(peer, head, self._fetches)

    def _called(self, peer: int) -> PeerLost:
        return PeerLost(f"member {peer} calls all together", (peer,))


def number_of(head: Head) -> int:
    """The number of the group in which the frame was sent, or to which it refers."""
    return head.seq >> PLACE_BITS


def calls(head: Head) -> bool:
    """It calls all together, or says who they are: else it belongs to a collective."""
    return not head.seq & ((1 << PLACE_BITS) - 1)


def regroup(endpoint: Endpoint, last: PeerGroup | None, patience_s: float) -> PeerGroup:
    """The next group, which all of its members come to alike. ``last``: the one that this member was in, None if it comes new; ``patience_s``: how long to wait for one that is
    there and silent. Raises CommError if they do not agree."""
    return _Gathering(endpoint, last, patience_s).form()


class Told(NamedTuple):
    """``members``: of the sender's last group, or of the new one; ``there``: where those listen whom it can reach."""

    members: tuple[int, ...]
    there: dict[int, tuple[str, int]]


class _Gathering:
    def __init__(self, endpoint: Endpoint, last: PeerGroup | None, patience_s: float) -> None:
        self.endpoint, self.patience_s = endpoint, patience_s
        self.own = last.members if last is not None else ()
        self.proposed: PeerGroup | None = None
        self.dialled: dict[int, float] = {}  # and until when each is waited for
        self._call((last.number if last is not None else 0) + 1)

    def _call(self, number: int) -> None:
        """From now on for the group of this number; all hear of it in ``form``."""
        self.number = number
        self.heard: dict[int, tuple[int, ...]] = {self.endpoint.member: self.own}  # who has called, and its last group
        self.told = set[int]()
        self.proposed = None
        self.until = time.monotonic() + self.patience_s

    def form(self) -> PeerGroup:
        endpoint = self.endpoint
        endpoint.withdraw()
        endpoint.on_unclaimed = self._see
        give_up = time.monotonic() + 5 * self.patience_s
        while (formed := self._formed()) is None:
            endpoint.serve(LOOK_S)
            if time.monotonic() > give_up:
                raise DeadlineExceeded(
                    f"members {sorted(self.heard)} did not agree within {5 * self.patience_s:g} s who goes on together",
                    (),
                )
        endpoint.on_unclaimed = None
        return formed

    def _formed(self) -> PeerGroup | None:
        """The new group, once its members are known and have all called. The first of those that are there says who they are, when all have called or have had the time to."""
        lost = {event.peer for event in self.endpoint.take_events() if isinstance(event, Lost)}
        waits_in_vain = self.proposed is not None and not self._all_proposed_called() and time.monotonic() > self.until
        if lost & self.told or waits_in_vain:
            self._call(self.number + 1)
        there = {*self.endpoint.peers, self.endpoint.member}
        for peer in there - self.told - {self.endpoint.member}:
            self._send(peer, CALL, self.own)
        self.told = there
        self.heard = {member: last for member, last in self.heard.items() if member in there}
        self.dialled = {peer: at for peer, at in self.dialled.items() if peer not in there and time.monotonic() < at}
        is_complete = (self.heard.keys() == there and not self.dialled) or time.monotonic() > self.until
        if min(self.heard) == self.endpoint.member and is_complete:
            members = in_order(self.heard)
            for peer in self.endpoint.peers:
                self._send(peer, FORM, members)
            return PeerGroup(self.number, members)
        return self.proposed if self._all_proposed_called() else None

    def _all_proposed_called(self) -> bool:
        return self.proposed is not None and set(self.proposed.members) <= self.heard.keys()

    def _send(self, peer: int, what: str, members: tuple[int, ...]) -> None:
        told = Told(members, dict(self.endpoint.addresses))
        try:
            meta = Meta(what, tag=msgspec.json.encode(told).decode()).encode()
            self.endpoint.isend(peer, self.number << PLACE_BITS, meta)
        except PeerLost:  # so it is not there any more
            pass

    def _see(self, peer: int, head: Head) -> None:
        """A frame has come, and nobody takes it so far."""
        number = number_of(head)
        if not calls(head) and number >= self.number:
            return  # of the group that is being formed: for its link
        self.endpoint.irecv(peer, allocate)
        if not calls(head):
            return  # of an earlier one
        meta = decode_meta(head.meta)
        members, there = msgspec.json.decode(meta.tag, type=Told)
        self._reach(there)
        if meta.op == CALL and number > self.number:
            self._call(number)
        if number != self.number:
            return
        if meta.op == CALL:
            self.heard[peer] = members
        elif self.endpoint.member in members:
            self.proposed = PeerGroup(number, members)
            self.until = time.monotonic() + min(MEET_S, self.patience_s)
        else:  # too late for this one
            self._call(number + 1)

    def _reach(self, there: Mapping[int, tuple[str, int]]) -> None:
        """Others that the sender has, and this member has not met. Of two the one with the lower number goes to the other.

        One that was started again comes by itself: two that dial each other at once may each keep the connection that the other drops."""
        joined = self.endpoint.learn(there)
        if unknown := {peer for peer in joined if peer > self.endpoint.member} - {*self.endpoint.peers}:
            for peer in unknown - self.endpoint.reach(unknown):
                self.dialled.setdefault(peer, time.monotonic() + MEET_S)


def in_order(heard: Mapping[int, tuple[int, ...]]) -> tuple[int, ...]:
    """Members by the group that each was in before: first those of whom most come, in their order; who is new comes last."""
    # Groups that differ only by who is gone count as one: so the first stays the first.
    heard = {member: tuple(each for each in last if each in heard) for member, last in heard.items()}
    come = Counter(heard.values())

    def place(member: int) -> tuple[Any, ...]:
        last = heard[member]
        return not last, -come[last], last, last.index(member) if member in last else member

    return tuple(sorted(heard, key=place))
