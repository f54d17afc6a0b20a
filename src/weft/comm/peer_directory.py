"""The addresses of all peers that a process has heard of. It dials the missing ones for as long as the run lasts."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from weft.comm.endpoint import Endpoint, Lost
from weft.comm.tcp import ANY_HOST

CONNECT_S = 1.0  # how long a rendezvous waits for a peer that was just lost or announced
YIELD_S = 0.2  # the head start of the lower ID. Both sides dial, because a firewall may allow only one direction.
MIN_RETRY_S = 0.02
MAX_RETRY_S = 5.0


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """What is known of a peer. ``has_exited`` is set only if that is certain, and not for one that may be cut off."""

    address: tuple[str, int]
    incarnation: int = 0
    has_exited: bool = False
    has_finished: bool = False  # it has exited at the end of the run, and did not just leave

    @property
    def age(self) -> tuple[int, bool, bool]:
        return self.incarnation, self.has_exited, self.has_finished


@dataclass
class Absence:
    since: float
    dial_at: float
    was_silent: bool


class PeerDirectory:
    """Keeps an endpoint connected to every peer that it can reach.

    Attributes:
        neighbors: The peers that are connected and not silent, as of the last ``refresh``.
        absent: The other peers, unless they have exited.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.entries = {member: Entry(address) for member, address in endpoint.addresses.items()}
        if endpoint.member in self.entries:
            self.entries[endpoint.member] = replace(self.entries[endpoint.member], incarnation=endpoint.incarnation)
        self.neighbors = frozenset(endpoint.peers)
        self.absent: dict[int, Absence] = {}

    def learn(self, entries: Mapping[int, Entry]) -> None:
        """Merge another peer's entries. A known address stays, because the other may reach that host differently."""
        for member, entry in entries.items():
            known = self.entries.get(member)
            if known is None:
                if entry.address[0] not in ANY_HOST:
                    self.entries[member] = entry
            elif entry.age > known.age:
                self.entries[member] = replace(entry, address=known.address)
                self.absent.pop(member, None)

    def refresh(self) -> None:
        """Note the peers that have come or gone, and dial the absent ones that are due. This does not block."""
        endpoint = self.endpoint
        now = time.monotonic()
        for event in endpoint.take_events():
            if isinstance(event, Lost) and event.left and event.peer in self.entries:
                address = self.entries[event.peer].address
                gone = Entry(address, event.incarnation, has_exited=True, has_finished=event.error is None)
                self.learn({event.peer: gone})
        silent = endpoint.silent
        self.neighbors = frozenset(endpoint.peers) - silent

        # A silent peer is dialed too, because its old connection may take minutes to recover.
        for peer, entry in self.entries.items():
            if peer in self.neighbors or entry.has_exited or peer == endpoint.member:
                self.absent.pop(peer, None)
                continue
            if peer not in self.absent:
                delay_s = MIN_RETRY_S if endpoint.member < peer else YIELD_S
                self.absent[peer] = Absence(now, now + delay_s, was_silent=peer in silent)
                endpoint.answers.pop(peer, None)
            absence = self.absent[peer]
            is_due = now >= absence.dial_at
            if (is_due or now < absence.since + CONNECT_S) and endpoint.is_vacant(entry.address):
                self.entries[peer] = replace(entry, has_exited=True)
                del self.absent[peer]
            elif is_due:
                absence.dial_at = now + min(MAX_RETRY_S, MIN_RETRY_S + (now - absence.since) / 4)
                endpoint.dial(peer, entry.address)

    @property
    def awaited(self) -> dict[int, Absence]:
        """The absent peers whose hosts have not refused a connection."""
        return {peer: each for peer, each in self.absent.items() if self.endpoint.answers.get(peer) != "refused"}

    @property
    def is_settled(self) -> bool:
        """False while a peer is probably about to connect."""
        return all(each.was_silent or time.monotonic() > each.since + CONNECT_S for each in self.awaited.values())

    @property
    def unreachable(self) -> frozenset[int]:
        """The peers that are probably still running. One that has closed its connection on a live host is not."""
        answers = self.endpoint.answers
        cut_off = {peer for peer, each in self.awaited.items() if each.was_silent or peer not in answers}
        return self.endpoint.silent.difference(self.entries) | cut_off  # threads have no addresses
