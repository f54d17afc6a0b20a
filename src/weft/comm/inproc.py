"""Endpoints that connect threads of one process, for use in notebooks, tests and debugging."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from weft.comm.endpoint import MAX_QUEUED, Endpoint, Lost, Sending, decode_goodbye
from weft.comm.framing import FrameKind, Head
from weft.comm.link import DEADLINE_S
from weft.errors import CommError, DeadlineExceeded, PeerLost


class ComputeLock(Protocol):
    """A lock that lets only one worker thread compute at a time. A thread releases it while waiting for messages."""

    def acquire(self, *, timeout: float = -1) -> bool: ...

    def release(self) -> None: ...


def inproc_endpoints(
    num_members: int, *, baton: ComputeLock | None = None, deadline_s: float = DEADLINE_S
) -> list[InprocEndpoint]:
    """Return ``num_members`` fully connected endpoints, one per thread.

    If the lock ``baton`` is given, a thread must hold it when it calls its endpoint. The endpoint releases the lock
    while it waits for messages.
    """
    members = [InprocEndpoint(k, baton, deadline_s) for k in range(num_members)]
    for endpoint in members:
        endpoint._connect(members)
    return members


class InprocEndpoint(Endpoint):
    """An endpoint that delivers frames through in-memory queues. Create it with ``inproc_endpoints``."""

    def __init__(self, member: int, baton: ComputeLock | None, deadline_s: float) -> None:
        super().__init__(member, deadline_s=deadline_s)
        self._baton = baton
        self._wakeup = threading.Condition()
        self._is_woken = False
        self._senders: set[int] = set()  # peers whose inbox may be non-empty, to avoid scanning hundreds
        self._closed = False
        self._others: dict[int, InprocEndpoint] = {}
        self._inbox: dict[int, deque[tuple[Head, bytes]]] = {}

    def _connect(self, members: Sequence[InprocEndpoint]) -> None:
        self._others = {m.member: m for m in members if m is not self}
        self._inbox = {peer: deque() for peer in self._others}

    @property
    def peers(self) -> tuple[int, ...]:
        return tuple(p for p in sorted(self._others) if p not in self._lost)

    def _num_queued(self, peer: int) -> int:
        return len(self._other(peer)._inbox[self.member])

    def _other(self, peer: int) -> InprocEndpoint:
        other = self._others.get(peer)
        if other is None or peer in self._lost or self._closed:
            raise PeerLost(f"Process {peer} is not connected to process {self.member}.", (peer,))
        return other

    def _send(self, peer: int, head: Head, payload: Sequence[memoryview]) -> Sending:
        self._other(peer)._put(head, b"".join(payload))
        sending = Sending(peer)
        sending.done = True
        return sending

    def _put(self, head: Head, payload: bytes) -> None:
        """Add a frame to this endpoint's inbox. This runs in the sender's thread."""
        with self._wakeup:
            self._inbox[head.sender].append((head, payload))
            self._senders.add(head.sender)
            self._wake()

    def _send_heartbeats(self, watch: Collection[int]) -> None:
        """Update the peers' heartbeat timestamps directly, because sending frames would wake their threads."""
        now = time.monotonic()
        for peer in self._others.keys() & watch:
            self._others[peer]._heard[self.member] = now

    def _wake(self) -> None:
        with self._wakeup:
            self._is_woken = True
            self._wakeup.notify()

    def _progress(self, timeout_s: float) -> None:
        with self._wakeup:
            self._is_woken = False
            self._senders = {peer for peer in self._senders if self._inbox[peer] and peer not in self._lost}
            senders = sorted(self._senders)
        delivered = [self._deliver(peer) for peer in senders]
        if any(delivered):
            return
        with self._baton_released(), self._wakeup:
            self._wakeup.wait_for(lambda: self._is_woken, timeout_s)

    @contextmanager
    def _baton_released(self) -> Iterator[None]:
        if self._baton is None:
            yield
            return
        self._baton.release()
        try:
            yield
        finally:
            if not self._baton.acquire(timeout=self.deadline_s * (1 + len(self._others))):  # the threads take turns
                holder = getattr(self._baton, "holder", None)
                worker = "Another worker" if holder is None else f"Worker {holder}"
                raise DeadlineExceeded(
                    f"{worker} has been computing for more than {self.deadline_s * (1 + len(self._others)):g} s. This "
                    "blocks the other workers, because in-process workers compute one at a time. Check whether it is "
                    "stuck, or use a longer --deadline.",
                    () if holder is None else (holder,),
                )

    def _deliver(self, peer: int) -> bool:
        """Deliver the next frame from ``peer``. If no receive claims the frame, leave it queued and return False."""
        inbox = self._inbox[peer]
        head, payload = inbox[0]
        if head.kind is not FrameKind.DATA:
            inbox.popleft()
            self._heard[peer] = time.monotonic()
            if head.kind is FrameKind.GOODBYE:
                self._on_peer_lost(Lost(peer, head.incarnation, "it closed its link", True, decode_goodbye(head)))
            else:
                self._on_heartbeat(peer, head)
            return True
        by_name = bool(self._posted.get(peer))
        try:
            receiving = self._claim_frame(peer, head)
        except CommError as refusal:
            if by_name or self._place_any is None:  # the error belongs to the current call
                raise
            inbox.clear()
            self._others[peer]._put(self._goodbye(refusal), b"")
            self._on_peer_lost(Lost(peer, head.incarnation, f"its frame was rejected: {refusal}"))
            return True
        if receiving is None:
            return False
        inbox.popleft()
        self._heard[peer] = time.monotonic()
        if len(inbox) >= MAX_QUEUED - 1:
            self._others[peer]._wake()  # the sender may be waiting for queue space
        at = 0
        for index, view in enumerate(receiving.views):
            view[:] = payload[at : at + len(view)]
            at += len(view)
            if receiving.filled is not None:
                receiving.filled(index)
        receiving.finish()
        return True

    def close(self, error: CommError | None = None) -> None:
        if self._closed:
            return
        goodbye = self._goodbye(error)
        for peer in self.peers:
            self._send(peer, goodbye, ())
        self._closed = True
