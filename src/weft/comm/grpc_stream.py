"""A two-way stream of messages between a site and its server, over gRPC with mutual TLS.

The site opens the only connection. Each side trusts exactly the certificates that it was given. A message is sent as
its length followed by chunks, so that its size is checked before it is read and is not limited by gRPC.

Between messages, each side sends heartbeats, which hold the number of chunks that it has received. A peer is lost when
neither a chunk nor a heartbeat arrives. gRPC's pings cannot decide that: they need a round trip, and on a slow link
they wait for minutes behind the data in a proxy's buffers.

gRPC starts threads, so never import this module in a process that forks afterward.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from weft.comm.identity import Identity, Party
from weft.comm.tls import PARTY_HOST
from weft.errors import AddressInUse, CommError, ConfigError, PeerLost

os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # its log would repeat every error that Weft explains
try:
    import grpc
except ImportError as error:
    raise ConfigError('Training between sites needs gRPC. Install it with `pip install "grpcio>=1.60"`.') from error

SERVICE = "weft.Sites"
METHOD = "Connect"
CHUNK_BYTES = 1 << 17  # smaller chunks cost CPU time, and the slowest link that works carries one per SILENCE_S
LENGTH_BYTES = 8  # a heartbeat is shorter, which tells the two apart
READ_AHEAD_CHUNKS = 16
FLUSH_S = 1.0
HEARTBEAT_S = 5.0
SILENCE_S = 50.0
HEARTBEATS = ("weft-heartbeats", "1")  # older peers would take a heartbeat for a message
#: gRPC's own timeouts only free the sockets of lost peers. They must outlast any queue on the link.
CLEANUP_MS = 6 * 3600 * 1000
KEEPALIVE = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", CLEANUP_MS),  # also sets TCP_USER_TIMEOUT and the timeout of HTTP/2 settings
    ("grpc.http2.ping_timeout_ms", CLEANUP_MS),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),  # pings that were queued arrive in a burst
]


class BadMessage(CommError):
    """Raised for a message that is too large or malformed. The stream cannot be used afterward."""


class Unreachable(PeerLost):
    """Raised when no connection to the server could be made. The message has the reason."""


def _spawn(target: Callable[..., object], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, daemon=True)
    thread.start()
    return thread


class _Stream:
    """The framing and the heartbeats of either end. Its threads keep running while the owner computes."""

    def __init__(self) -> None:
        self._outbox = queue.SimpleQueue[bytes | None]()  # b"" requests a heartbeat, and None ends the stream
        self._inbox = queue.SimpleQueue[bytes | str]()  # chunks, and then the reason why the stream ended
        self._ended = threading.Event()
        self._sends_heartbeats = False
        self._sent = self._delivered = self._received = 0  # in chunks
        self._missing_bytes = 0  # of the incoming message
        self._silent_s = self._stalled_s = 0.0  # since anything arrived, and since a message advanced

    def send(self, message: bytes) -> None:
        """Queue a message, which must not be empty."""
        self._outbox.put(message)

    def receive(self, limit: int) -> bytearray:
        """Wait for the next message.

        Raise Unreachable if nothing ever arrived, PeerLost if the stream ended, and BadMessage above ``limit`` bytes.
        """
        first = self._next_chunk()
        if (size := int.from_bytes(first[:LENGTH_BYTES])) > limit:
            raise BadMessage(f"a message of {size:,} bytes, which is more than the {limit:,} that this model needs")
        message = bytearray(first[LENGTH_BYTES:])
        while len(message) < size:
            message += self._next_chunk()
        if len(message) > size:
            raise BadMessage("a message that is longer than it announced")
        return message

    def is_open(self) -> bool:
        return not self._ended.is_set()

    def _next_chunk(self) -> bytes:
        chunk = self._inbox.get()
        if isinstance(chunk, str):
            self._end(chunk)  # for the next call
            raise (PeerLost if self._received else Unreachable)(chunk)
        return chunk

    def _end(self, reason: str) -> None:
        self._ended.set()
        self._inbox.put(reason)

    def _write(self) -> Iterator[bytes]:
        for message in iter(self._outbox.get, None):
            if message:
                begins = range(0, len(message), CHUNK_BYTES)
                self._stalled_s = 0
                self._sent += 1 + len(begins)
                yield len(message).to_bytes(LENGTH_BYTES)
                for begin in begins:
                    yield message[begin : begin + CHUNK_BYTES]
            elif self._sends_heartbeats:
                yield self._received.to_bytes(LENGTH_BYTES - 1)

    def _read(self, chunks: Iterator[bytes], call: Any) -> None:
        _spawn(self._watch, call)
        try:
            for chunk in chunks:
                self._silent_s = 0
                self._accept(chunk)
                # Only receive() knows the size limit, so wait for it. That silence is not the peer's fault.
                while self._inbox.qsize() > READ_AHEAD_CHUNKS and call.is_active():
                    self._silent_s = 0
                    time.sleep(0.01)
        except grpc.RpcError as error:
            if isinstance(error, grpc.Call):  # only a site gets details
                self._end(error.details() or "")
        self._end("the other side closed the connection")

    def _accept(self, chunk: bytes) -> None:
        if not self._missing_bytes:
            number = int.from_bytes(chunk[:LENGTH_BYTES])
            if len(chunk) < LENGTH_BYTES:  # a heartbeat
                self._sends_heartbeats = True
                if number > self._delivered:
                    self._delivered = number
                    self._stalled_s = 0
                return
            self._missing_bytes = LENGTH_BYTES + number
        self._stalled_s = 0
        self._missing_bytes -= len(chunk)
        self._received += 1
        if not self._missing_bytes:
            self.send(b"")  # confirm the delivery at once
        self._inbox.put(chunk)

    def _watch(self, call: Any) -> None:
        # Count ticks instead of reading a clock, so that a pause of this process is not blamed on the peer.
        while not self._ended.wait(HEARTBEAT_S):
            self.send(b"")
            self._silent_s += HEARTBEAT_S
            self._stalled_s += HEARTBEAT_S
            if self._silent_s > SILENCE_S:
                self._end(f"nothing arrived for {SILENCE_S:g} s")
                call.cancel()


class ServerStream(_Stream):
    """The server's end of one site's stream."""

    def __init__(self, chunks: Iterator[bytes], context: Any) -> None:
        super().__init__()
        self.close = context.cancel
        certificate = x509.load_pem_x509_certificate(context.auth_context()["x509_pem_cert"][0])
        self.fingerprint = certificate.fingerprint(hashes.SHA256()).hex()
        self.is_check = ("weft-check", "1") in context.invocation_metadata()
        self._sends_heartbeats = HEARTBEATS in context.invocation_metadata()
        self.send(b"")  # the site sends heartbeats once it has received one
        _spawn(self._read, chunks, context)

    @property
    def is_transferring(self) -> bool:
        """Whether a message in either direction is incomplete, and has advanced within ``SILENCE_S``."""
        is_incomplete = self._missing_bytes > 0 or self._delivered < self._sent
        return is_incomplete and self._stalled_s <= SILENCE_S and self.is_open()

    def _write_all(self, write: Callable[[bytes | None], None]) -> None:
        for chunk in self._write():
            write(chunk)
        write(None)

    def _send_all(self, messages: Iterator[bytes]) -> None:
        try:
            for message in messages:
                self.send(message)
        finally:
            self._outbox.put(None)


@contextlib.contextmanager
def listen(
    host: str, port: int, identity: Identity, sites: Iterable[Party], session: Callable[[ServerStream], Iterator[bytes]]
) -> Iterator[str]:
    """Accept connections from ``sites``, and yield the address.

    ``session`` runs in a thread for each connection, and yields the messages to send. A yield only queues its message.
    """

    def handle(chunks: Iterator[bytes], context: Any, write: Callable[[bytes | None], None]) -> None:
        stream = ServerStream(chunks, context)
        _spawn(stream._send_all, session(stream))
        _spawn(stream._write_all, write)
        stream._ended.wait()

    # gRPC then passes ``write``. A write to a lost site can block for hours, which in a thread of the pool would use up
    # a connection and keep the process from exiting.
    handle.experimental_non_blocking = True  # type: ignore[attr-defined]
    trusted = [site.pem for site in sites]
    threads = 4 * len(trusted)  # a site may reconnect before its old connection has timed out
    handler = grpc.method_handlers_generic_handler(SERVICE, {METHOD: grpc.stream_stream_rpc_method_handler(handle)})
    server = grpc.server(ThreadPoolExecutor(threads), [handler], None, [*KEEPALIVE, ("grpc.so_reuseport", 0)], threads)
    credentials = grpc.ssl_server_credentials([(identity.key_pem, identity.party.pem)], b"".join(trusted), True)
    host = f"[{host}]" if ":" in host else host
    try:
        port = server.add_secure_port(f"{host}:{port}", credentials)
    except RuntimeError:
        raise AddressInUse(
            f"Cannot listen on {host}:{port}. Either the port is in use, or {host} is not an address of this machine."
        ) from None
    server.start()
    try:
        yield f"{host}:{port}"
    finally:
        server.stop(grace=2).wait(5)


class ClientStream(_Stream):
    """A site's end of its stream. Use it as a context manager.

    Args:
        proxy: The URL of an HTTP proxy. If empty, the variables https_proxy and no_proxy apply.
        is_check: Whether the site only tests the connection, and will not take part.
    """

    def __init__(self, address: str, identity: Identity, server: Party, proxy: str, is_check: bool = False) -> None:
        super().__init__()
        if proxy:  # gRPC would let these variables override the explicit proxy
            for name in ("no_proxy", "no_grpc_proxy"):
                os.environ.pop(name, None)
        credentials = grpc.ssl_channel_credentials(server.pem, identity.key_pem, identity.party.pem)
        options = [*KEEPALIVE, ("grpc.ssl_target_name_override", PARTY_HOST), ("grpc.use_local_subchannel_pool", 1)]
        if proxy:
            options.append(("grpc.http_proxy", proxy))
        self._channel = grpc.secure_channel(address, credentials, options)
        method = self._channel.stream_stream(f"/{SERVICE}/{METHOD}")
        call = method(self._write(), metadata=[("weft-check", str(int(is_check))), HEARTBEATS])
        _spawn(self._read, call, call)

    def flush(self) -> None:
        """End the stream, and wait briefly until the server has received everything."""
        self._outbox.put(None)
        self._ended.wait(FLUSH_S)

    def __enter__(self) -> ClientStream:
        return self

    def __exit__(self, *exc: object) -> None:
        self._outbox.put(None)
        _spawn(self._channel.close).join(FLUSH_S)  # it blocks while a write to a lost server is pending
