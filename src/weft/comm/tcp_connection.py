"""One TCP connection between two members: frames that wait to be sent, and the one that is being received."""

from __future__ import annotations

import selectors
import socket
import struct
import termios
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fcntl import ioctl
from itertools import islice

from weft.comm.endpoint import Receiving, Sending
from weft.comm.framing import Head, Reader
from weft.comm.tls import SecureSocket, Stream
from weft.errors import CommError

CHUNK_BYTES = 1 << 20  # at most this much in one system call: both directions get their turn
TURN_BYTES = 4 << 20  # at most this much from one peer before the others are looked at
AT_ONCE_BYTES = 64 << 10  # of a payload that comes slowly; who is woken by each packet takes time from who computes
FLUSH_S = 1.0  # how long a closing endpoint waits for peers that take nothing more of what it has sent
LOOK_S = 0.0005  # at how much of it they have taken, for the kernel does not tell


class Queued:
    """A frame on its way out: what is left of it, and whom to tell when nothing is."""

    def __init__(self, views: Sequence[memoryview], sending: Sending, is_data: bool) -> None:
        self.views = deque(views)
        self.sending = sending
        self.is_data = is_data

    def advance(self, num_bytes: int) -> None:
        while num_bytes:
            first = self.views.popleft()
            if num_bytes < len(first):
                self.views.appendleft(first[num_bytes:])
                return
            num_bytes -= len(first)


class Connection:
    """One socket and what is under way on it. ``peer`` is None until its HELLO has come."""

    def __init__(self, sock: Stream, expected: int | None) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        self.expected = expected  # whom we dialled
        self.peer: int | None = None
        self.incarnation = 0
        self.reader = Reader()
        self.filling: Receiving | None = None
        self.out: deque[Queued] = deque()
        self.held = False  # a head is here and nobody takes it: no reading until somebody does
        self.interest = selectors.EVENT_READ  # what the selector watches
        self.wakes_at = 1  # bytes that must be there before it does
        self.deaf = False  # it takes nothing more, but what it has sent before may still be here
        self.dropped = False
        self.secure = sock if isinstance(sock, SecureSocket) else None

    @property
    def has_more(self) -> bool:
        """Bytes have been decrypted and not read: the kernel knows nothing of them."""
        return self.secure is not None and self.secure.pending() > 0

    def wake_at(self, num_bytes: int) -> None:
        """The end of a connection does so at any time."""
        if num_bytes != self.wakes_at and self.secure is None:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, num_bytes)
            self.wakes_at = num_bytes

    def write(self) -> None:
        """As much as the kernel takes now, up to one turn."""
        budget = TURN_BYTES
        while self.out and budget > 0:
            queued = self.out[0]
            if queued.views:
                try:
                    num_bytes = self.sock.sendmsg(_up_to(queued.views, CHUNK_BYTES))
                except BlockingIOError:
                    return
                queued.advance(num_bytes)
                budget -= num_bytes
            if not queued.views:
                self.out.popleft()
                queued.sending.done = True

    def read(self, take_head: Callable[[Connection, Head], bool], heard: dict[int, float]) -> bool:
        """Up to the end of a frame (True), or of this connection's turn, or of what is there. ``take_head`` acts on a head, False: nobody
        wants its payload yet; ``heard``: when, by peer."""
        reader = self.reader
        self.held = False
        budget = TURN_BYTES
        while not self.dropped:
            space = reader.space()
            if space is None:
                assert reader.head is not None
                if not reader.placed:
                    self.held = True  # also if who was to take it raises: then it is offered again
                    if not take_head(self, reader.head):
                        return False
                    self.held = False
                if reader.complete:
                    self.wake_at(1)
                    if self.filling is not None:
                        self.filling.finish()
                        self.filling = None
                    reader.reset()
                    return True
                continue
            if budget <= 0:
                self.wake_at(1)  # the rest of the frame may be here, and be less than it would wake for
                return False
            if self.secure is not None:
                self.secure.awaits_read = False  # this read may end the handshake, and nothing more may come to wake us
            try:
                num_bytes = self.sock.recv_into(space[:CHUNK_BYTES])
            except BlockingIOError:
                self.wake_at(min(len(space), AT_ONCE_BYTES) if reader.placed else 1)
                return False
            if not num_bytes:
                raise ConnectionResetError("connection closed" + (" within a frame" if reader.within_frame else ""))
            if self.peer is not None:
                heard[self.peer] = time.monotonic()
            budget -= num_bytes
            with garbage_is_a_broken_connection():
                reader.advance(num_bytes)
        return False


def _up_to(views: Iterable[memoryview], num_bytes: int) -> list[memoryview]:
    """The first views, of ``num_bytes`` together at most (and no more of them than one system call takes)."""
    batch: list[memoryview] = []
    for view in islice(views, 64):
        batch.append(view[:num_bytes])
        num_bytes -= len(batch[-1])
        if num_bytes == 0:
            break
    return batch


def flush(connections: set[Connection], deadline_s: float) -> None:
    """Until the peers' kernels have all of it. What comes meanwhile is thrown away: a socket that is closed before it is read takes back what it
    has not delivered."""
    until = time.monotonic() + deadline_s
    quiet_since, left = time.monotonic(), -1
    waste = bytearray(CHUNK_BYTES)
    while connections and time.monotonic() < min(until, quiet_since + FLUSH_S):
        before, left = left, 0
        for connection in list(connections):
            try:
                connection.write()
                with suppress(BlockingIOError):
                    if not connection.sock.recv_into(waste):
                        raise ConnectionResetError
                waiting = undelivered(connection.sock)
            except OSError:
                connections.discard(connection)
                continue
            if not connection.out and not waiting:
                connections.discard(connection)
            left += waiting + sum(len(view) for queued in connection.out for view in queued.views)
        if connections:
            if left != before:
                quiet_since = time.monotonic()
            time.sleep(LOOK_S)


def undelivered(sock: Stream) -> int:
    """Bytes that the kernel keeps until the peer's has them; 0 where it does not tell."""
    try:
        return int(struct.unpack("i", ioctl(sock, termios.TIOCOUTQ, b"\0" * 4))[0])
    except OSError:
        return 0


def is_from(head: Head, connection: Connection) -> bool:
    return head.sender == connection.peer and head.incarnation == connection.incarnation


@contextmanager
def garbage_is_a_broken_connection() -> Iterator[None]:
    try:
        yield
    except CommError as error:
        raise ConnectionResetError(f"it sent garbage: {error}") from error
