"""TCP endpoints, which form a full mesh of sockets served by one selector and no threads.

Payloads are sent from and received into the caller's memory, so the only copies are into and out of the kernel. A
peer's exit is detected immediately.
"""

from __future__ import annotations

import errno
import hmac
import ipaddress
import itertools
import os
import selectors
import socket
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from weft.comm import framing
from weft.comm.endpoint import Endpoint, Lost, Receiving, Sending, decode_goodbye
from weft.comm.framing import FrameKind, Head
from weft.comm.grace_period import GRACE, TICK_S
from weft.comm.link import DEADLINE_S
from weft.comm.tcp_connection import Queued, TcpConnection, flush, is_from, reset_on_invalid_data
from weft.comm.tls import secured
from weft.errors import AddressInUse, CommError, ConfigError, DeadlineExceeded, Incompatible, PeerLost
from weft.machine.descriptors import require_open_files

GLANCE_S = 0.25  # interval for reading slow connections below their wake-up threshold; any data counts as a heartbeat
MAX_UNIDENTIFIED = 64  # maximum number of connections that have not sent HELLO yet, beyond one per peer
DIAL_MS = 4000  # ``dial`` then gives up on a silent host, because TCP's own retries become minutes apart
NO_ANSWER = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
SO_MAX_PACING_RATE = 47  # Linux 3.13 and later; missing from Python 3.11's socket module
READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE

ANY_HOST = ("0.0.0.0", "::")

Address = tuple[str, int]


def listen(host: str = "127.0.0.1", port: int = 0, *, insecure: bool = False) -> socket.socket:
    """Return a listening socket. Port 0 picks a free port, which ``sock.getsockname()[1]`` reports.

    Raises AddressInUse if the port is taken. Raises ConfigError for a non-loopback ``host`` unless ``insecure`` is
    True, because anyone who can reach the port could join and read the traffic.
    """
    if not insecure and not _is_loopback(host):
        raise ConfigError(
            f"Refusing to listen on {host!r}, because connections are neither encrypted nor authenticated. Use a "
            "loopback address (127.0.0.1), a key file (--key, from `weft key FILE`), or insecure=True on a network "
            "you trust."
        )
    sock = _socket_for(host)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))
        sock.listen(socket.SOMAXCONN)
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(
                f"Port {port} on {host} is in use. Stop the program that listens there (`ss -ltnp 'sport = :{port}'` "
                "shows it), or use port 0 to pick a free one."
            ) from error
        raise ConfigError(f"Cannot listen on {host}:{port}: {error.strerror}.") from error
    sock.setblocking(False)
    return sock


def dial(address: Address, timeout_s: float) -> socket.socket:
    """Return a connected socket whose timeout stays at ``timeout_s``. Raise CommError if the connection fails."""
    try:
        return socket.create_connection(address, timeout_s)
    except OSError as error:
        raise CommError(f"Cannot connect to {address[0]}:{address[1]} ({error.strerror or error})") from error


def keep_alive(sock: socket.socket) -> socket.socket:
    """Make an idle connection fail about 40 s after the other host has vanished."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 6)):
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    return sock


def _socket_for(host: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)


def _is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


class TcpEndpoint(Endpoint):
    """An endpoint that has one TCP connection to every other process. The process with the lower ID opens it.

    The constructor blocks until all peers are connected. It raises DeadlineExceeded, naming the missing peers, after
    ``deadline_s``.

    Args:
        listener: Socket from ``listen``, which the endpoint takes over. The caller should close any other listeners
            inherited through a fork.
        addresses: Listening addresses of all processes, including this one.
        incarnation: Restart count. A restarted process must use a higher one than before.
        rejoin: Whether to join a running group, by connecting to every peer and skipping the unreachable ones.
        open_from: Lowest ID of the processes that may join later without being in ``addresses``.
        dials: Whether to connect in the constructor. If False, call ``reach`` to connect later.
        key: Path of the shared key file (see tls.py). If empty, traffic is not encrypted.
        token: Only peers with the same token are accepted. It is never sent, and others get no answer.
        reconnects: Whether a process may connect again, which replaces its earlier connection.
    """

    def __init__(
        self,
        member: int,
        listener: socket.socket,
        addresses: Mapping[int, Address],
        deadline_s: float = DEADLINE_S,
        incarnation: int = 0,
        rejoin: bool = False,
        open_from: int | None = None,
        dials: bool = True,
        key: str = "",
        token: str = "",
        reconnects: bool = False,
    ) -> None:
        super().__init__(member, incarnation, deadline_s)
        self._key = key
        self._addresses = dict(addresses)
        self._members = frozenset(addresses) - {member}
        self._is_open = open_from is not None
        self._token = token.encode()
        self._reconnects = reconnects
        self._numbering = itertools.count()
        self._selector = selectors.DefaultSelector()
        self._connected: dict[int, TcpConnection] = {}
        self._unidentified: dict[TcpConnection, None] = {}  # in order of arrival
        self._connecting: dict[int, socket.socket] = {}  # those of ``dial``, until the host answers
        self._newest: dict[int, tuple[int, int]] = {}  # each process's latest incarnation and connection, even if lost
        self._closed = False
        self._glanced = 0.0
        self._listener = listener
        _ENDPOINTS.add(self)
        listener.setblocking(False)
        self._selector.register(listener, READ, None)
        try:
            require_open_files(len(addresses), f"Connecting {len(addresses)} processes")
            if dials:
                self._join(addresses, rejoin)
        except BaseException:
            self.close()
            raise

    def _join(self, addresses: Mapping[int, Address], rejoin: bool) -> None:
        until = time.monotonic() + self.deadline_s
        dialed = set(self._members) if rejoin else {p for p in self._members if p > self.member}
        absent = {peer for peer in sorted(dialed) if not self._dial(peer, addresses[peer], until, patient=not rejoin)}
        expected = dialed - absent if rejoin else self._members
        while missing := sorted(expected - self._connected.keys()):
            left = until - time.monotonic()
            if left <= 0 and GRACE.is_over:
                plural = "es" if len(missing) > 1 else ""
                raise DeadlineExceeded(
                    f"Process {self.member} could not connect to process{plural} "
                    f"{', '.join(map(str, missing))} within {self.deadline_s:g} s. Check that all processes are "
                    "running and can reach each other, or use a longer --deadline.",
                    tuple(missing),
                )
            self._progress(max(left, TICK_S))
        self._events.clear()

    def reach(self, peers: Iterable[int], wait_s: float = 0.0) -> set[int]:
        until = time.monotonic() + (wait_s or self.deadline_s)
        wanted = set(peers) - {self.member}
        for peer in wanted - self._connected.keys() - self._dialed:
            self._dial(peer, self._addresses[peer], until, patient=False)
        while wait_s and wanted & self._dialed and (left := until - time.monotonic()) > 0:
            self._progress(left)
        return wanted - self._connected.keys() - (set() if wait_s else self._dialed)

    @property
    def addresses(self) -> Mapping[int, Address]:
        return self._addresses

    def dial(self, peer: int, address: Address) -> None:
        if peer in self._connecting or peer in self._dialed:
            return
        self._members |= {peer}
        with suppress(OSError), ExitStack() as on_error:  # there may be no route, or no free descriptor
            sock = keep_alive(on_error.enter_context(_socket_for(address[0])))
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DIAL_MS)
            with suppress(BlockingIOError):
                sock.connect(address)
            self._selector.register(sock, WRITE, peer)
            self._connecting[peer] = sock
            on_error.pop_all()

    def _finish_dial(self, peer: int) -> None:
        sock = self._connecting.pop(peer)
        self._selector.unregister(sock)
        try:
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                raise OSError(code, os.strerror(code))
            self.answers.setdefault(peer, "accepted")
            self._add_connection(sock, expected=peer)
        except OSError as error:
            sock.close()
            self._on_failed_dial(peer, error)

    def _on_failed_dial(self, peer: int, error: OSError) -> None:
        if error.errno not in NO_ANSWER:
            self.answers[peer] = "refused"

    def is_vacant(self, address: Address) -> bool:
        if address[0] != self._addresses[self.member][0]:
            return False
        # A refused connection would prove nothing, because a firewall can refuse one too.
        with suppress(OSError), _socket_for(address[0]) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            return True
        return False

    @property
    def _dialed(self) -> set[int | None]:
        """The peers to which this process has opened a connection, but whose handshake has not arrived yet."""
        return {connection.expected for connection in self._unidentified}

    def _dial(self, peer: int, address: Address, until: float, patient: bool) -> bool:
        """Connect to ``peer`` and return whether that succeeded.

        If ``patient`` is True, retry until the time ``until`` and then raise DeadlineExceeded, because the peer may not
        be listening yet.
        """
        while True:
            try:
                sock = socket.create_connection(address, timeout=max(0.001, until - time.monotonic()))
            except OSError as error:
                if not patient:
                    return False
                if time.monotonic() + 0.05 > until:
                    raise DeadlineExceeded(
                        f"Process {self.member} timed out connecting to process {peer} at {address[0]}:{address[1]} "
                        f"({error}). Check that the peer is running and that no firewall blocks the port.",
                        (peer,),
                    ) from error
                time.sleep(0.05)
            else:
                self._add_connection(sock, expected=peer)
                return True

    def _add_connection(self, sock: socket.socket, expected: int | None) -> None:
        """Register a new connection. The side that has opened it sends its HELLO first."""
        if len(self._unidentified) >= MAX_UNIDENTIFIED + len(self._members):
            oldest = next(each for each in self._unidentified if each.expected is None)
            self._drop(oldest, "too many unidentified connections")
        connection = TcpConnection(
            secured(sock, self._key, server_side=expected is None), expected, next(self._numbering)
        )
        self._unidentified[connection] = None
        self._selector.register(connection.sock, READ, connection)
        if expected is not None:
            self._send_hello(connection, expected)
        else:  # the HELLO has usually arrived, and the caller may not poll again soon
            with self._serving(connection):
                connection.read(self._take_head, self._heard)

    def _send_hello(self, connection: TcpConnection, peer: int) -> None:
        proof = self._proof(self.member, peer, is_reply=connection.expected is None)
        self._queue(connection, self._control(FrameKind.HELLO, proof)._replace(seq=connection.number), ())

    def _proof(self, sender: int, receiver: int, is_reply: bool) -> bytes:
        """Return evidence of the token. Whoever has taken over the port of a lost peer cannot use it at another one."""
        return self._token and hmac.digest(self._token, f"{sender} {receiver} {is_reply}".encode(), "sha256")

    # Sending

    @property
    def peers(self) -> tuple[int, ...]:
        return tuple(sorted(self._connected))

    def _connection(self, peer: int) -> TcpConnection:
        if peer not in self._connected:
            reason = self._lost[peer].reason if peer in self._lost else "it never connected"
            raise PeerLost(f"Process {peer} is not connected to process {self.member} ({reason}).", (peer,))
        return self._connected[peer]

    def _num_queued(self, peer: int) -> int:
        return len(self._connection(peer).out)

    def _send(self, peer: int, head: Head, payload: Sequence[memoryview]) -> Sending:
        return self._queue(self._connection(peer), head, payload)

    def _queue(self, connection: TcpConnection, head: Head, payload: Sequence[memoryview]) -> Sending:
        sending = Sending(-1 if connection.peer is None else connection.peer)
        is_data = head.kind is FrameKind.DATA
        if connection.write_failed and not is_data:
            return sending
        connection.out.append(Queued([memoryview(framing.encode_head(head)), *payload], sending, is_data))
        if len(connection.out) == 1:  # most frames fit in the kernel's buffer, so skip the selector
            with self._serving(connection):
                self._write(connection)
        return sending

    # Socket I/O

    def _progress(self, timeout_s: float) -> None:
        glance = time.monotonic() - self._glanced > min(GLANCE_S, self.deadline_s / 8)
        if glance:
            self._glanced = time.monotonic()
        waiting = [c for c in self._connected.values() if c.held or c.has_more or (glance and c.wakes_at > 1)]
        for connection in (*waiting, *(c for c in self._unidentified if c.has_more)):
            with self._serving(connection):
                connection.read(self._take_head, self._heard)
            if not connection.held:
                timeout_s = 0.0
        for key, mask in self._selector.select(max(0.0, timeout_s)):
            connection = key.data
            if connection is None:
                with suppress(OSError):  # the client may have disconnected already
                    self._add_connection(self._listener.accept()[0], expected=None)
            elif isinstance(connection, int):
                self._finish_dial(connection)
            elif not connection.dropped:
                with self._serving(connection):
                    if mask & WRITE or (connection.out and connection.secure is not None):
                        self._write(connection)
                    if mask & READ:
                        connection.read(self._take_head, self._heard)

    @contextmanager
    def _serving(self, connection: TcpConnection) -> Iterator[None]:
        """Drop the connection on an OSError instead of raising the error to the caller."""
        try:
            yield
        except OSError as error:
            if connection.peer is None and connection.expected is not None:
                self._on_failed_dial(connection.expected, error)
            self._drop(connection, error.strerror or str(error))
        finally:
            if not connection.dropped:
                self._update_interest(connection)

    def _update_interest(self, connection: TcpConnection) -> None:
        awaits_read = connection.secure is not None and connection.secure.awaits_read
        events = (0 if connection.held and not awaits_read else READ) | (
            WRITE if connection.out and not awaits_read else 0
        )
        if events == connection.interest:
            return
        if not events:
            self._selector.unregister(connection.sock)
        elif not connection.interest:
            self._selector.register(connection.sock, events, connection)
        else:
            self._selector.modify(connection.sock, events, connection)
        connection.interest = events

    def _drop(self, connection: TcpConnection, reason: str, left: bool = False, error: CommError | None = None) -> None:
        if connection.dropped:
            return
        connection.dropped = True
        if connection.interest:
            self._selector.unregister(connection.sock)
        connection.sock.close()
        self._unidentified.pop(connection, None)
        if connection.peer is not None:
            del self._connected[connection.peer]
            self._on_peer_lost(Lost(connection.peer, connection.incarnation, reason, left, error))

    def _write(self, connection: TcpConnection) -> None:
        try:
            connection.write()
        except OSError:
            if connection.peer is not None and not any(queued.is_data for queued in connection.out):
                connection.out.clear()  # only control frames are queued, and those can be dropped
                connection.write_failed = True
                return
            with suppress(OSError):  # read the peer's goodbye, which the kernel may still have buffered
                while not connection.dropped and connection.read(self._take_head, self._heard):
                    pass
            raise

    def _take_head(self, connection: TcpConnection, head: Head) -> bool:
        """Handle a frame's header. Return False if no receive claims its payload yet."""
        peer = connection.peer
        if head.kind is FrameKind.DATA and peer is not None and is_from(head, connection):
            receiving = self._receiving(peer, head)
            if receiving is None:
                return False
            connection.filling = receiving
            connection.reader.place(receiving.views, receiving.filled)
            return True
        if head.kind is FrameKind.DATA and peer is not None:
            raise ConnectionResetError(
                f"a frame from process {head.sender}, incarnation {head.incarnation}, arrived on the connection of "
                f"process {peer}, incarnation {connection.incarnation}"
            )
        if head.payload_bytes:
            raise ConnectionResetError(f"unexpected {head.kind.name} of {head.payload_bytes} bytes")
        connection.reader.place(())
        if peer is None:
            self._handshake(connection, head)
        elif head.kind in (FrameKind.PING, FrameKind.PONG):
            self._on_heartbeat(peer, head)
        elif head.kind is FrameKind.GOODBYE:
            with reset_on_invalid_data():
                error = decode_goodbye(head)
            self._drop(connection, "it closed its link", left=True, error=error)
        else:
            raise ConnectionResetError(f"unexpected {head.kind.name}")
        return True

    def _receiving(self, peer: int, head: Head) -> Receiving | None:
        """Return the receive that is waiting for this frame, or None if there is none yet.

        If the callback passed to ``recv_any`` rejects the frame, raise ConnectionResetError to drop the connection.
        """
        by_name = bool(self._posted.get(peer))
        try:
            return self._claim_frame(peer, head)
        except CommError as refusal:
            if by_name or self._place_any is None:  # the error belongs to the current call
                raise
            raise ConnectionResetError(f"its frame was rejected: {refusal}") from refusal

    def _handshake(self, connection: TcpConnection, hello: Head) -> None:
        """Complete the handshake of a new connection. Reject unknown peers and processes that have been replaced."""
        peer = hello.sender
        known = peer in self._members or (self._is_open and peer != self.member)
        if hello.kind is not FrameKind.HELLO or not known or connection.expected not in (None, peer):
            raise ConnectionResetError(
                f"expected a handshake from a known peer, but got a {hello.kind.name} frame that claims to be from "
                f"process {peer}"
            )
        is_reply = connection.expected is not None
        if not hmac.compare_digest(hello.meta, self._proof(peer, self.member, is_reply)):
            raise ConnectionResetError(f"process {peer} belongs to another run")
        if not is_reply:
            self._send_hello(connection, peer)
            if connection.dropped:
                raise ConnectionResetError(f"process {peer} has closed its connection")

        # Both sides may dial at once. They keep the same connection, because both go by the numbers of the lower ID.
        number = connection.number if self.member < peer else hello.seq
        age = (hello.incarnation, number if self._reconnects else -1)
        if age <= self._newest.get(peer, (-1, -1)):
            raise ConnectionResetError(f"process {peer} connected with stale incarnation {hello.incarnation}")
        if peer in self._connected:
            self._drop(self._connected[peer], f"replaced by its incarnation {hello.incarnation}")
        del self._unidentified[connection]
        connection.peer = peer
        connection.incarnation = hello.incarnation
        if self._reconnects:
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        self._newest[peer] = age
        self._connected[peer] = connection

        # Our HELLO is still queued if this read has also finished the TLS handshake. Send it now, because the caller
        # may block on another link before it polls this endpoint again.
        self._write(connection)
        self._on_peer_joined(peer, hello.incarnation)

    def _incarnation_of(self, peer: int) -> int:
        return self._connected[peer].incarnation

    def _is_ahead(self, peer: int) -> bool:
        return peer in self._connected and self._connected[peer].held

    def pace(self, bytes_per_s: float) -> None:
        try:
            for connection in self._connected.values():
                connection.sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, max(1, round(bytes_per_s)))
        except OSError as error:
            raise Incompatible(
                f"Cannot limit the bandwidth, because the kernel rejects SO_MAX_PACING_RATE ({error.strerror}). "
                "Run without the limit, or outside the sandbox."
            ) from error

    def close(self, error: CommError | None = None) -> None:
        if self._closed:
            return
        self._closed = True
        goodbye = framing.encode_head(self._goodbye(error))
        for connection in self._connected.values():
            connection.out.append(Queued([memoryview(goodbye)], Sending(-1), False))
        flush(set(self._connected.values()), self.deadline_s)
        self._close_sockets()
        self._connected.clear()
        self._unidentified.clear()
        self._selector.close()

    def _close_sockets(self) -> None:
        for connection in (*self._connected.values(), *self._unidentified):
            connection.sock.close()
        for sock in (*self._connecting.values(), self._listener):
            sock.close()


#: The endpoints of this process. A forked child, such as a DataLoader worker, must close their sockets. Otherwise it
#: could outlive this process and hide its exit from the peers.
_ENDPOINTS: weakref.WeakSet[TcpEndpoint] = weakref.WeakSet()


def _close_inherited_sockets() -> None:
    for endpoint in list(_ENDPOINTS):
        endpoint._close_sockets()
    _ENDPOINTS.clear()


os.register_at_fork(after_in_child=_close_inherited_sockets)
