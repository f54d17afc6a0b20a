"""Point-to-point messaging with peers that may join and leave. Servers, gossip peers and collectives build on it.

A payload is not read until the receiver provides a destination with ``irecv`` or ``recv_any``. Until then, the frame is
called unclaimed. Sends and receives make progress inside any blocking call. Use an endpoint from one thread only.

A dead peer is reported immediately as ``Lost``. A frozen peer keeps its connection open, so it is detected only by
missing heartbeats. Heartbeats are sent from blocking calls, because a heartbeat thread would keep running while its
process is stuck. A peer that is busy computing also sends none, so silence is an error only after the timeout.

``wait`` sends heartbeats regularly to the peers in the same operation, and its timeout error names the peers that sent
none. ``recv_any`` instead pings quiet peers, and reports those that do not reply as ``Silent``.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
import numpy as np

from weft.comm import framing
from weft.comm.framing import FrameKind, Head, Meta
from weft.comm.grace_period import GRACE, TICK_S
from weft.comm.link import DEADLINE_S, name_ranks, timeout_error
from weft.errors import CommError, DeadlineExceeded, Incompatible, PeerFailed, PeerLost, from_wire, to_wire
from weft.storage.bounded_json import decode_json

Buffer = bytes | bytearray | memoryview
#: A callback that returns the destination of a payload, as views whose lengths add up to ``head.payload_bytes``. It may
#: raise to reject the frame.
Place = Callable[[Head], Sequence[memoryview]]

MAX_QUEUED = 256  # maximum number of frames in flight to one peer, beyond which isend blocks


@dataclass(frozen=True)
class Arrival:
    peer: int
    head: Head
    payload: Sequence[memoryview]

    @property
    def meta(self) -> Meta:
        return framing.decode_meta(self.head.meta)


@dataclass(frozen=True)
class Joined:
    peer: int
    incarnation: int


@dataclass(frozen=True)
class Lost:
    """The event that a peer has disconnected.

    ``left`` is True if the peer closed its endpoint deliberately. ``error`` is the error that it reported, if any.
    """

    peer: int
    incarnation: int
    reason: str
    left: bool = False
    error: CommError | None = None


@dataclass(frozen=True)
class Silent:
    """The event that a connected peer has not responded within its timeout. The peer may still recover."""

    peer: int
    incarnation: int
    seconds: float


Event = Arrival | Joined | Lost | Silent


class Sending:
    """A pending send. Once ``done`` is True, the payload's memory may be reused."""

    def __init__(self, peer: int) -> None:
        self.peer = peer
        self.done = False


class Receiving:
    """A pending receive.

    ``began`` is the ``time.monotonic`` timestamp at which the frame began to arrive. The callback ``filled(i)`` is
    called as soon as ``views[i]`` is full.
    """

    def __init__(self, peer: int, place: Place, filled: Callable[[int], None] | None = None) -> None:
        self.peer = peer
        self.filled = filled
        self.views: Sequence[memoryview] = ()
        self.began = 0.0
        self.done = False
        self._place = place

    def begin(self, head: Head) -> None:
        self.began = time.monotonic()
        self.views = self._place(head)
        expected = sum(map(len, self.views))
        if expected != head.payload_bytes:
            raise CommError(
                f"Process {self.peer} sent {head.payload_bytes} bytes, but {expected} were expected.", (self.peer,)
            )

    def finish(self) -> None:
        self.done = True


class _ReceivingAny(Receiving):
    """A receive started by ``recv_any``, which produces an ``Arrival`` event."""

    def __init__(self, peer: int, place: Place, events: deque[Event]) -> None:
        super().__init__(peer, place)
        self._events = events

    def begin(self, head: Head) -> None:
        super().begin(head)
        self._head = head
        if head.lent is not None:  # only the views may hold the loan
            self._head = head._replace(lent=None)

    def finish(self) -> None:
        super().finish()
        self._events.append(Arrival(self.peer, self._head, self.views))


def allocate(head: Head) -> Sequence[memoryview]:
    """Allocate uninitialized memory for a payload, so that pages are committed only as its bytes actually arrive."""
    try:
        return [np.empty(head.payload_bytes, np.uint8).data]
    except MemoryError as error:
        raise CommError(
            f"Cannot allocate the {head.payload_bytes:,} bytes needed to receive a message from process {head.sender}."
        ) from error


class Endpoint(ABC):
    """The connections of process ``member`` to its peers. ``incarnation`` counts the restarts of the process."""

    def __init__(self, member: int, incarnation: int = 0, deadline_s: float = DEADLINE_S) -> None:
        self.member = member
        self.incarnation = incarnation
        self.deadline_s = deadline_s
        self._events: deque[Event] = deque()
        self._posted: dict[int, deque[Receiving]] = {}
        self._lost: dict[int, Lost] = {}
        self._heard: dict[int, float] = {}  # time of each peer's last heartbeat or data
        #: Per-peer overrides of ``deadline_s``, the time without a heartbeat after which a peer is reported as silent.
        self.patience: dict[int, float] = {}
        self._pinged_at: dict[int, float] = {}  # time of each unanswered PING from recv_any
        self._silent: dict[int, float] = {}  # time at which each peer was reported as silent
        self._next_heartbeat = 0.0  # time of our next heartbeat to the watched peers
        self._next_liveness_check = 0.0
        self._place_any: Place | None = None
        self._interruption: CommError | None = None
        #: Called for a frame that no receive is waiting for. It may claim the frame with ``irecv``, or raise.
        self.on_unclaimed: Callable[[int, Head], None] | None = None
        #: Called when a peer has connected, before anything else can be sent to it.
        self.on_joined: Callable[[int], None] = lambda peer: None
        #: How each peer's host has answered ``dial``, if it has. A refusal stays until the caller removes it.
        self.answers: dict[int, Literal["accepted", "refused"]] = {}

    # Implemented by transports

    @property
    @abstractmethod
    def peers(self) -> tuple[int, ...]:
        """The IDs of the connected peers, in ascending order."""

    @abstractmethod
    def _send(self, peer: int, head: Head, payload: Sequence[memoryview]) -> Sending:
        """Queue a frame. Raise PeerLost if the peer is not connected."""

    @abstractmethod
    def _num_queued(self, peer: int) -> int:
        """Return the number of frames queued for ``peer``."""

    @abstractmethod
    def _progress(self, timeout_s: float) -> None:
        """Advance all sends and receives, waiting at most ``timeout_s`` for activity."""

    @abstractmethod
    def close(self, error: CommError | None = None) -> None:
        """Send peers a goodbye, with ``error`` if given, and release all resources. Safe to call twice."""

    def memory(self, nbytes: int) -> memoryview:
        """Allocate a zeroed send buffer that stays valid for the lifetime of this endpoint.

        The buffer is in shared memory if the transport has room there. Peers then read it in place, and a send from the
        buffer completes only after they have finished reading.
        """
        return np.zeros(nbytes, np.uint8).data

    def reach(self, peers: Iterable[int], wait_s: float = 0.0) -> set[int]:
        """Connect to ``peers`` and return the IDs of those that could not be reached.

        If ``wait_s`` is nonzero, wait up to that many seconds for the handshakes. A peer that has not completed its
        handshake by then also counts as unreachable.
        """
        return set()

    @property
    def addresses(self) -> Mapping[int, tuple[str, int]]:
        """The listening addresses that this endpoint was created with."""
        return {}

    def dial(self, peer: int, address: tuple[str, int]) -> None:
        """Start to open a connection without blocking, unless one is already being opened."""

    def is_vacant(self, address: tuple[str, int]) -> bool:
        """Return True if ``address`` is on this host, and no process listens on it."""
        return False

    def pace(self, bytes_per_s: float) -> None:
        """Limit the sending rate to each connected peer."""
        raise Incompatible(
            f"Cannot limit the bandwidth of {type(self).__name__}, because it does not use sockets. Use --link tcp."
        )

    # Messages

    def isend(self, peer: int, seq: int, meta: bytes, payload: Sequence[Buffer] = ()) -> Sending:
        """Start sending a frame to ``peer`` and return a handle to pass to ``wait``.

        Do not modify ``payload`` until the handle's ``done`` is True. If the peer is lost, the send never completes and
        ``wait`` raises an error.

        Args:
            seq: Sequence number of the frame.
            meta: Metadata, encoded with ``Meta.encode``.
        """
        if peer in self._lost:
            return Sending(peer)
        if self._num_queued(peer) >= MAX_QUEUED:
            self._wait_for_queue(peer)
        views = [memoryview(part).cast("B") for part in payload]
        views = [view for view in views if len(view)]
        head = Head(
            kind=FrameKind.DATA,
            sender=self.member,
            incarnation=self.incarnation,
            seq=seq,
            meta=meta,
            payload_bytes=sum(map(len, views)),
        )
        return self._send(peer, head, views)

    def irecv(self, peer: int, place: Place, filled: Callable[[int], None] | None = None) -> Receiving:
        """Start receiving the next frame from ``peer`` and return a handle to pass to ``wait``.

        The callback ``place`` is given the frame's header and returns the memory to receive the payload into.
        """
        receiving = Receiving(peer, place, filled)
        self._posted.setdefault(peer, deque()).append(receiving)
        return receiving

    def send(
        self, peer: int, seq: int, meta: Meta, payload: Sequence[Buffer] = (), deadline_s: float | None = None
    ) -> None:
        """Send a frame and block until ``payload`` may be reused. The peer may not have read the frame yet."""
        until = self._expiry(deadline_s)
        sending = self.isend(peer, seq, meta.encode(), payload)
        self.wait([sending], until, doing=f"the sending of {meta}")

    def recv_any(self, deadline_s: float | None = None, place: Place = allocate) -> Event:
        """Return the next event: a frame from any peer, or a peer that joined, was lost or went silent.

        Args:
            deadline_s: Timeout in seconds. Defaults to the endpoint's timeout.
            place: Callback that returns the memory for a payload. If it raises CommError, the sender is disconnected.

        Raises:
            DeadlineExceeded: If no event occurs in time.
        """
        until = self._expiry(deadline_s)
        self._place_any = place
        try:
            while not self._events:
                remaining_s = until - time.monotonic()
                self.serve(max(0.0, min(remaining_s, self._liveness_interval_s)))
                self.check_liveness()
                if remaining_s <= 0 and not self._events:
                    raise DeadlineExceeded(
                        f"Process {self.member} timed out while waiting for a message from any peer."
                    )
            return self._events.popleft()
        finally:
            self._place_any = None

    def _expiry(self, deadline_s: float | None) -> float:
        """Return the ``time.monotonic`` value at which a call that starts now times out."""
        if deadline_s is None:
            deadline_s = self.deadline_s
        return time.monotonic() + deadline_s

    @property
    def _liveness_interval_s(self) -> float:
        return ping_after_s(min([self.deadline_s, *self.patience.values()])) / 4

    def reset_liveness(self) -> None:
        """Give each peer that is not silent a full timeout, because it may have had no reason to send anything."""
        for peer in set(self.peers) - self.silent:
            self._heard[peer] = time.monotonic()
            self._silent.pop(peer, None)

    def check_liveness(self) -> None:
        """Ping peers that have been quiet for a while, and queue a ``Silent`` event for those that have timed out.

        Call this only after reading incoming frames, which may contain their replies.
        """
        now = time.monotonic()
        if now < self._next_liveness_check:  # a busy server cannot afford to check every peer after every frame
            return
        self._next_liveness_check = now + self._liveness_interval_s
        for peer in self.peers:
            quiet_s = now - self._heard.setdefault(peer, now)
            pinged_at = self._pinged_at.get(peer)
            timeout_s = self.patience.get(peer, self.deadline_s)
            ping_s = ping_after_s(timeout_s)
            if quiet_s < ping_s:
                self._pinged_at.pop(peer, None)
                self._silent.pop(peer, None)
            elif pinged_at is None or pinged_at < self._heard[peer]:
                self._pinged_at[peer] = now
                self._send(peer, self._control(FrameKind.PING), ())
            elif quiet_s >= timeout_s and now - pinged_at >= ping_s and peer not in self._silent and GRACE.is_over:
                self._silent[peer] = now
                self._events.append(Silent(peer, self._incarnation_of(peer), quiet_s))

    @property
    def silent(self) -> frozenset[int]:
        """The peers that were reported as ``Silent`` and have sent nothing since."""
        return frozenset(peer for peer, since in self._silent.items() if self._heard[peer] <= since)

    def _incarnation_of(self, peer: int) -> int:
        return 0

    def _is_ahead(self, peer: int) -> bool:
        """Return True if an unclaimed frame from ``peer`` blocks the reading of its later frames."""
        return False

    def wait(
        self,
        handles: Iterable[Sending | Receiving],
        until: float,
        watch: Collection[int] = (),
        doing: object = "an exchange",
    ) -> None:
        """Wait until all ``handles`` are done. Raise if a required peer is lost or the time runs out.

        On an error, receives that have not started are canceled.

        Args:
            until: The ``time.monotonic`` value at which to raise DeadlineExceeded.
            watch: Peers that take part in the same operation. They are sent heartbeats, and the death of any of them is
                an error. A timeout error names the ones whose heartbeats have stopped.
            doing: Description of the operation, for error messages.
        """
        handles = list(handles)
        try:
            while pending := {handle.peer for handle in handles if not handle.done}:
                # Stop if the operation can no longer finish.
                self._raise_if_lost(pending, watch, doing)
                if self._interruption is not None:
                    raise self._interruption
                now = time.monotonic()
                if now >= until:
                    if GRACE.is_over:
                        raise self._timeout_error(pending, watch, until, doing)
                    until = now + TICK_S

                # Transfer data until the timeout, or until the next heartbeat is due.
                wake_at = until
                if watch:
                    if now >= self._next_heartbeat:
                        self._send_heartbeats(watch)
                        self._next_heartbeat = now + self._heartbeat_interval_s
                    wake_at = min(until, self._next_heartbeat)
                self._progress(wake_at - now)
        except BaseException:
            for posted in self._posted.values():  # canceled receives must not claim later frames
                for receiving in set(posted).intersection(handles):
                    posted.remove(receiving)
            raise

    def poll(self, peers: Collection[int], doing: object) -> None:
        """Process incoming frames without blocking, and raise if one of ``peers`` is gone.

        A process that only sends must call this. Otherwise it would neither notice a lost peer nor drain its sockets.
        """
        while True:
            heard = [self._heard.get(peer) for peer in peers]
            self._progress(0.0)
            if heard == [self._heard.get(peer) for peer in peers]:
                break
        self._raise_if_lost(peers, (), doing)

    def serve(self, timeout_s: float) -> None:
        """Advance all sends and receives, waiting at most ``timeout_s`` for activity."""
        if self._interruption is not None:
            raise self._interruption
        self._progress(timeout_s)

    def cancel_receives(self) -> None:
        """Cancel all receives that have not started."""
        self._posted.clear()

    def take_events(self) -> list[Event]:
        """Return and clear the pending join and loss events, for a process that never calls ``recv_any``."""
        events = list(self._events)
        self._events.clear()
        return events

    def raise_if_failed(self) -> None:
        """Raise PeerFailed if a lost peer exited because of its own error."""
        for lost in self._lost.values():
            if isinstance(lost.error, PeerFailed):
                raise lost.error

    def interrupt(self, error: CommError) -> None:
        """Make the current ``wait`` or ``recv_any``, and every later one, raise ``error``.

        Call this from another thread. A blocked call notices the error the next time it wakes up.
        """
        self._interruption = error

    @property
    def _heartbeat_interval_s(self) -> float:
        """The time between heartbeats, in seconds."""
        return min(0.5, self.deadline_s / 8)

    def _send_heartbeats(self, watch: Collection[int]) -> None:
        for peer in set(watch).intersection(self.peers):
            if not self._num_queued(peer):  # a heartbeat behind queued frames would add nothing
                self._send(peer, self._control(FrameKind.PONG), ())

    def _raise_if_lost(self, needed: Collection[int], watch: Collection[int], doing: object) -> None:
        """Raise the error that best explains why peers in ``needed`` or ``watch`` disconnected, if any did."""
        if not self._lost:
            return
        gone = [lost for peer, lost in sorted(self._lost.items()) if peer in watch or peer in needed]
        for lost in gone:
            if lost.error is not None:
                raise lost.error

        # A death is always an error. A clean disconnect is one only if the operation still needs that peer.
        ranks = tuple(lost.peer for lost in gone if not lost.left)
        if ranks:
            reason = self._lost[ranks[0]].reason
        else:
            ranks = tuple(lost.peer for lost in gone if lost.peer in needed)
            reason = "the connection was closed before the operation finished"
        if ranks:
            raise PeerLost(f"Cannot complete {doing}: {ranks_are(ranks)} gone ({reason}).", ranks)

    def _timeout_error(
        self, needed: Collection[int], watch: Collection[int], until: float, doing: object
    ) -> DeadlineExceeded:
        """Return the error for a timeout, which names the peers that most likely caused it."""
        cutoff = until - 4 * self._heartbeat_interval_s
        silent = {p for p in watch if p in self.peers and self._heard.get(p, 0.0) < cutoff}
        not_ahead = {p for p in silent if not self._is_ahead(p)}  # their heartbeats may be behind an unclaimed frame
        ranks = sorted(not_ahead or silent or needed)
        if watch and not silent:
            return timeout_error(ranks, self.deadline_s, doing, "responsive, but too slow to finish")
        return timeout_error(ranks, self.deadline_s, doing)

    def _wait_for_queue(self, peer: int) -> None:
        until = time.monotonic() + self.deadline_s
        while self._num_queued(peer) >= MAX_QUEUED:
            remaining_s = until - time.monotonic()
            if remaining_s <= 0 and GRACE.is_over:
                raise DeadlineExceeded(
                    f"Timed out after {self.deadline_s:g} s waiting for process {peer} to receive its messages. The "
                    f"send queue is full ({MAX_QUEUED} messages). Check whether that process is stuck, or use a "
                    "longer --deadline.",
                    (peer,),
                )
            self._progress(max(remaining_s, TICK_S))

    # Helpers for transports

    def _control(self, kind: FrameKind, meta: bytes = b"") -> Head:
        return Head(kind, self.member, self.incarnation, seq=0, meta=meta, payload_bytes=0)

    def _goodbye(self, error: CommError | None) -> Head:
        if error is None:
            return self._control(FrameKind.GOODBYE)
        short = type(error)(error.message[:10_000], error.ranks)  # the message may contain a long traceback
        text = msgspec.json.encode(to_wire(short)).decode()
        return self._control(FrameKind.GOODBYE, Meta("goodbye", tag=text).encode())

    def _claim_frame(self, peer: int, head: Head) -> Receiving | None:
        """Match an incoming data frame to a receive, start that receive and return it.

        Return None if nothing is waiting for the frame yet.
        """
        if not self._posted.get(peer) and self._place_any is None and self.on_unclaimed is not None:
            self.on_unclaimed(peer, head)
        if self._posted.get(peer):
            receiving = self._posted[peer].popleft()
        elif self._place_any is not None:
            receiving = _ReceivingAny(peer, self._place_any, self._events)
        else:
            return None
        receiving.begin(head)
        return receiving

    def _on_heartbeat(self, peer: int, head: Head) -> None:
        """Handle a PING or PONG frame. A PING is answered with a heartbeat."""
        if head.kind is FrameKind.PING and self._num_queued(peer) < MAX_QUEUED:
            self._send(peer, self._control(FrameKind.PONG), ())

    def _on_peer_joined(self, peer: int, incarnation: int) -> None:
        self._lost.pop(peer, None)
        self._heard[peer] = time.monotonic()
        self._events.append(Joined(peer, incarnation))
        self.on_joined(peer)

    def _on_peer_lost(self, lost: Lost) -> None:
        self._lost[lost.peer] = lost
        self._pinged_at.pop(lost.peer, None)
        self._silent.pop(lost.peer, None)
        self._events.append(lost)
        self._posted.pop(lost.peer, None)


def ping_after_s(timeout_s: float) -> float:
    """Return how many seconds a peer may be quiet before it is pinged, given the silence timeout ``timeout_s``."""
    return min(1.0, timeout_s / 4)


def decode_goodbye(goodbye: Head) -> CommError | None:
    if not goodbye.meta:
        return None
    try:
        data = decode_json(framing.decode_meta(goodbye.meta).tag.encode())
        error = from_wire(data)
    except (msgspec.MsgspecError, KeyError, TypeError, AttributeError) as reason:
        raise CommError(
            f"A peer reported an error while disconnecting, but the report cannot be decoded: {reason}."
        ) from reason
    if isinstance(error, CommError):
        return error
    return CommError(str(error))


def ranks_are(ranks: Sequence[int]) -> str:
    """Return a phrase such as "rank 2 is" or "ranks 1, 3 are"."""
    return f"{name_ranks(ranks)} {'is' if len(ranks) == 1 else 'are'}"
