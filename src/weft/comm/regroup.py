"""Decentralized rendezvous, in which all reachable processes agree on their membership and connections.

There is no leader. Rounds are numbered, and the protocol has three messages:

    GREET   The first frame on a new connection. It has the sender's directory of peers.
    CALL    A process's neighbors and status, which it sends once per round. A receiver passes it on to those of its
            own neighbors that the caller does not reach, so nothing is forwarded unless a link is broken.
    READY   The sender has the CALL of every process that any CALL names, and sends nothing more in this round.

A round is complete once all neighbors are READY. Every process then has the same calls, from which it derives the same
group. A process whose neighbors change starts the next round, and the others follow when they see its number. A
neighbor that stays silent for the endpoint's timeout no longer counts. In a partition, each side has its own rounds.

Any of these messages makes a ``GroupLink`` fail, which brings its process here. Connections preserve order, so data
before a sender's READY belongs to an earlier group and is discarded.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from weft.comm.endpoint import Endpoint, allocate
from weft.comm.framing import Head, Meta, decode_meta
from weft.comm.grace_period import GRACE
from weft.comm.group_link import PLACE_BITS, group_number, is_rendezvous
from weft.comm.peer_directory import CONNECT_S, Entry, PeerDirectory
from weft.errors import CommError, DeadlineExceeded, PeerLost

GREET = "greet"
CALL = "call"
READY = "ready"
POLL_S = 0.02


class Call(msgspec.Struct, frozen=True, array_like=True):
    """One process's contribution to a round.

    Attributes:
        connections: The number of times that a peer has connected to it.
        status: JSON for the code that chooses the group.
    """

    member: int
    incarnation: int
    neighbors: frozenset[int]
    connections: int
    status: msgspec.Raw


class Message(msgspec.Struct, frozen=True, array_like=True):
    entries: dict[int, Entry] = {}
    call: Call | None = None
    digest: int = 0  # of the callers, in READY


_decode = msgspec.json.Decoder(Message).decode


@dataclass
class Round:
    number: int
    begun_at: float = field(default_factory=lambda: time.monotonic())
    calls: dict[int, Call] = field(default_factory=dict)
    named: set[int] = field(default_factory=set)  # the neighbors in those calls
    senders: set[int] = field(default_factory=set)  # the peers through which they came
    unforwarded: list[Call] = field(default_factory=list)
    ready: dict[int, int] = field(default_factory=dict)  # each sender's digest
    is_complete: bool = False

    def add(self, call: Call) -> None:
        if call.member not in self.calls:
            self.calls[call.member] = call
            self.named |= call.neighbors
            self.unforwarded.append(call)

    @property
    def links(self) -> dict[int, frozenset[int]]:
        """For each process, the neighbors that also count it as theirs."""
        return {
            member: frozenset(peer for peer in call.neighbors if member in self.calls[peer].neighbors)
            for member, call in self.calls.items()
        }


class Rendezvous:
    """One process's side of the protocol."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.directory = PeerDirectory(endpoint)
        self._round = Round(0, is_complete=True)
        self._connections = 0
        self._polled_at = 0.0
        endpoint.on_joined = self._greet

    def meet(self, status: Callable[[], object], delay_s: float = 0.0) -> Round:
        """Take part in rounds until one is complete, and return it.

        Args:
            status: Returns what this process tells the others.
            delay_s: How long to leave the others undisturbed.

        Raises:
            CommError: If a peer has failed with an error that ends the run, or a round times out.
        """
        endpoint = self.endpoint
        endpoint.cancel_receives()
        endpoint.on_unclaimed = self._on_unclaimed
        endpoint.reset_liveness()
        if self._round.is_complete:
            self._start_next_round()
        call_at = time.monotonic() + delay_s
        timeout_s = 5 * max(endpoint.deadline_s, CONNECT_S)
        self._serve(0.0)
        while True:
            current = self._round
            if endpoint.member not in current.calls and self.directory.is_settled and time.monotonic() >= call_at:
                self._call(current, status())
            if endpoint.member in current.calls:
                self._advance(current)
            if self._round.is_complete:
                return current
            if time.monotonic() > current.begun_at + timeout_s and GRACE.is_over:
                raise DeadlineExceeded(
                    f"The rendezvous after a process left or joined timed out after {timeout_s:g} s. The processes "
                    f"that responded ({sorted(current.calls)}) did not agree on a new group.",
                    (),
                )
            self._serve(POLL_S)

    def has_changed(self, wait_s: float) -> bool:
        """Return True if a new round has begun. This is for a process that has found no place in the group."""
        self._serve(wait_s)
        return not self._round.is_complete

    def poll(self, wait_s: float = 0.0) -> None:
        """Dial and admit peers during training. Raise PeerLost if one has arrived."""
        self.endpoint.serve(wait_s)
        if time.monotonic() < self._polled_at + POLL_S:
            return
        self._polled_at = time.monotonic()
        before = self.directory.neighbors
        self.directory.refresh()
        arrived = sorted(self.directory.neighbors - before)
        if arrived:
            raise PeerLost(f"Process {arrived[0]} has connected, so a new group is needed.", ())

    def _serve(self, wait_s: float) -> None:
        self.endpoint.serve(wait_s)
        self.endpoint.raise_if_failed()  # otherwise the others would save checkpoints that the run does not resume from
        self.endpoint.check_liveness()
        self._check_neighbors()

    def _check_neighbors(self) -> None:
        self.directory.refresh()
        call = self._round.calls.get(self.endpoint.member)
        neighbors = self.directory.neighbors
        is_outdated = call is not None and (call.neighbors, call.connections) != (neighbors, self._connections)
        if is_outdated or not self._round.senders <= neighbors:
            self._start_next_round()

    def _start_next_round(self) -> None:
        self._round = Round(self._round.number + 1)

    def _call(self, current: Round, status: object) -> None:
        own_call = Call(
            member=self.endpoint.member,
            incarnation=self.endpoint.incarnation,
            neighbors=self.directory.neighbors,
            connections=self._connections,
            status=msgspec.Raw(msgspec.json.encode(status)),
        )
        current.add(own_call)
        self._send(own_call.neighbors, CALL, current.number, Message(self.directory.entries, own_call))

    def _advance(self, current: Round) -> None:
        member = self.endpoint.member
        neighbors = current.calls[member].neighbors
        if member not in current.ready:
            while current.unforwarded:
                self._forward(current.unforwarded.pop(), neighbors, current.number)
            if not current.named <= current.calls.keys():
                return
            callers = sorted((call.member, call.incarnation) for call in current.calls.values())
            current.ready[member] = zlib.crc32(msgspec.json.encode(callers))
            self._send(neighbors, READY, current.number, Message(digest=current.ready[member]))

        # The calls can differ if a process was replaced during the round, or if only one side has noticed a connection.
        if len(set(current.ready.values())) > 1 or current.unforwarded:
            self._start_next_round()
        elif neighbors <= current.ready.keys():
            current.is_complete = True
            self._check_neighbors()  # a send may have failed

    def _forward(self, call: Call, neighbors: frozenset[int], number: int) -> None:
        strangers = neighbors - call.neighbors - {call.member}
        if strangers:
            entry = self.directory.entries.get(call.member)  # they may only lack the address
            self._send(strangers, CALL, number, Message({call.member: entry} if entry else {}, call))

    def _greet(self, peer: int) -> None:
        self._connections += 1
        self._send([peer], GREET, 0, Message(self.directory.entries))

    def _send(self, peers: Iterable[int], kind: str, number: int, message: Message) -> None:
        meta = Meta(kind, tag=msgspec.json.encode(message).decode()).encode()
        for peer in peers:
            with suppress(CommError):  # a lost or silent peer starts another round
                self.endpoint.isend(peer, number << PLACE_BITS, meta)

    def _on_unclaimed(self, peer: int, head: Head) -> None:
        if not is_rendezvous(head):
            if peer not in self._round.ready:  # otherwise, leave it for the link of the new group
                self.endpoint.irecv(peer, allocate)
            return
        self.endpoint.irecv(peer, allocate)
        meta = decode_meta(head.meta)
        message = _decode(meta.tag)
        self.directory.learn(message.entries)
        number = group_number(head)
        if number > self._round.number:
            self._round = Round(number)
        if number < self._round.number:
            return
        if meta.op == READY:
            self._round.ready[peer] = message.digest
        elif message.call is not None:
            self._round.senders.add(peer)
            self._round.add(message.call)
