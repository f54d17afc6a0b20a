"""A TCP connection between two processes, with its send queue and the frame being received."""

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
from weft.comm.framing import FrameReader, Head
from weft.comm.tls import SecureSocket, Stream
from weft.errors import CommError

CHUNK_BYTES = 1 << 20  # limit per system call, so that sends and receives alternate
TURN_BYTES = 4 << 20  # limit per peer before the other peers are served
AT_ONCE_BYTES = 64 << 10  # bytes to wait for before waking up; waking for each packet would slow down compute
FLUSH_S = 1.0  # how long a closing endpoint waits for a peer that has stopped reading
LOOK_S = 0.0005  # polling interval while flushing, because the kernel gives no notification


class Queued:
    """A frame in the send queue, with its unsent bytes and the ``Sending`` handle that tracks it."""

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


class TcpConnection:
    """A socket to one peer, with its pending sends and receives. ``peer`` is None until the peer identifies itself."""

    def __init__(self, sock: Stream, expected: int | None, number: int = 0) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock
        self.expected = expected  # the peer that we dialed, if any
        self.number = number  # counts the connections of this endpoint
        self.peer: int | None = None
        self.incarnation = 0
        self.reader = FrameReader()
        self.filling: Receiving | None = None
        self.out: deque[Queued] = deque()
        self.held = False  # reading is paused until a receive claims the current header
        self.interest = selectors.EVENT_READ  # the events that the selector watches
        self.wakes_at = 1  # bytes that must be available before the selector wakes up
        self.write_failed = False  # writes fail, but data from the peer may still be readable
        self.dropped = False
        self.secure = sock if isinstance(sock, SecureSocket) else None

    @property
    def has_more(self) -> bool:
        """Whether TLS holds decrypted bytes that are still unread. The selector cannot see those."""
        return self.secure is not None and self.secure.pending() > 0

    def wake_at(self, num_bytes: int) -> None:
        """Wake the selector only once ``num_bytes`` are readable or the connection closes."""
        if num_bytes != self.wakes_at and self.secure is None:
            with suppress(OSError):  # without this option, the selector wakes for each packet
                self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, num_bytes)
            self.wakes_at = num_bytes

    def write(self) -> None:
        """Send as much as the kernel accepts without blocking, up to about TURN_BYTES."""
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

    def read(self, take_head: Callable[[TcpConnection, Head], bool], heard: dict[int, float]) -> bool:
        """Read until a frame ends, the data runs out or TURN_BYTES are read. Return True if a frame ended.

        ``take_head`` handles each header, and returns False if no receive claims the payload yet. ``heard`` is updated
        with the time at which the peer last sent data.
        """
        reader = self.reader
        self.held = False
        budget = TURN_BYTES
        while not self.dropped:
            space = reader.space()
            if space is None:
                assert reader.head is not None
                if not reader.placed:
                    self.held = True  # stays set if take_head raises, so that the header is offered again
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
                self.wake_at(1)  # the rest of the frame may already be here and below the threshold
                return False
            if self.secure is not None:
                self.secure.awaits_read = False  # this read may finish the handshake, with no later wake-up
            try:
                num_bytes = self.sock.recv_into(space[:CHUNK_BYTES])
            except BlockingIOError:
                self.wake_at(min(len(space), AT_ONCE_BYTES) if reader.placed else 1)
                return False
            if not num_bytes:
                raise ConnectionResetError(
                    "connection closed" + (" in the middle of a message" if reader.within_frame else "")
                )
            if self.peer is not None:
                heard[self.peer] = time.monotonic()
            budget -= num_bytes
            with reset_on_invalid_data():
                reader.advance(num_bytes)
        return False


def _up_to(views: Iterable[memoryview], num_bytes: int) -> list[memoryview]:
    """Return a prefix of ``views`` that fits in one system call: at most ``num_bytes`` bytes and 64 views."""
    batch: list[memoryview] = []
    for view in islice(views, 64):
        batch.append(view[:num_bytes])
        num_bytes -= len(batch[-1])
        if num_bytes == 0:
            break
    return batch


def flush(connections: set[TcpConnection], deadline_s: float) -> None:
    """Wait until the peers have acknowledged all queued data, giving up on a timeout or when progress stops.

    Incoming data is read and discarded, because closing a socket with unread input also drops its unsent output.
    """
    until = time.monotonic() + deadline_s
    quiet_since = time.monotonic()
    left = -1
    waste = bytearray(CHUNK_BYTES)
    while connections and time.monotonic() < min(until, quiet_since + FLUSH_S):
        before = left
        left = 0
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
    """Return the number of bytes that the peer has not acknowledged, or 0 if the kernel does not report it."""
    try:
        return int(struct.unpack("i", ioctl(sock, termios.TIOCOUTQ, b"\0" * 4))[0])
    except OSError:
        return 0


def is_from(head: Head, connection: TcpConnection) -> bool:
    return head.sender == connection.peer and head.incarnation == connection.incarnation


@contextmanager
def reset_on_invalid_data() -> Iterator[None]:
    try:
        yield
    except CommError as error:
        raise ConnectionResetError(f"it sent invalid data: {error}") from error
