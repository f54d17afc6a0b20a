"""A two-way stream of messages between a site and its server, over gRPC with mutual TLS.

The site opens the only connection. Each side trusts exactly the certificates that it was given. A message is sent as
its length followed by chunks, so that its size is checked before it is read and is not limited by gRPC.

gRPC starts threads, so never import this module in a process that forks afterward.
"""

from __future__ import annotations

import contextlib
import os
import queue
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
    raise ConfigError('Training between sites needs gRPC. Install it with pip install "weft[sites]".') from error

SERVICE, METHOD = "weft.Sites", "Connect"
CHUNK_BYTES = 1 << 20
FLUSH_S = 1.0
#: Both sides ping an idle connection, and close it if a ping gets no answer.
KEEPALIVE = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
]


class BadMessage(CommError):
    """Raised for a message that is too large or malformed. The stream cannot be used afterward."""


class Unreachable(PeerLost):
    """Raised when no connection to the server could be made. The message has the reason."""


def _chunks(message: bytes) -> Iterator[bytes]:
    yield len(message).to_bytes(8) + message[:CHUNK_BYTES]
    for begin in range(CHUNK_BYTES, len(message), CHUNK_BYTES):
        yield message[begin : begin + CHUNK_BYTES]


def _read(chunks: Iterator[bytes], limit: int) -> bytearray:
    first = next(chunks)
    if (size := int.from_bytes(first[:8])) > limit:
        raise BadMessage(f"a message of {size:,} bytes, which is more than the {limit:,} that this model needs")
    message = bytearray(first[8:])
    while len(message) < size:
        message += next(chunks)
    if len(message) > size:
        raise BadMessage("a message that is longer than it announced")
    return message


class ServerStream:
    """The server's end of one site's stream."""

    def __init__(self, chunks: Iterator[bytes], context: Any) -> None:
        self._chunks, self.is_open, self.close = chunks, context.is_active, context.cancel
        certificate = x509.load_pem_x509_certificate(context.auth_context()["x509_pem_cert"][0])
        self.fingerprint = certificate.fingerprint(hashes.SHA256()).hex()
        self.is_check = ("weft-check", "1") in context.invocation_metadata()

    def receive(self, limit: int) -> bytearray:
        """Return the site's next message. Raise PeerLost if it disconnects, and BadMessage above ``limit`` bytes."""
        try:
            return _read(self._chunks, limit)
        except (StopIteration, grpc.RpcError):
            raise PeerLost("The site disconnected.") from None


@contextlib.contextmanager
def listen(
    host: str, port: int, identity: Identity, sites: Iterable[Party], session: Callable[[ServerStream], Iterator[bytes]]
) -> Iterator[str]:
    """Accept connections from ``sites``, and yield the address.

    ``session`` runs in a thread for each connection, and yields the messages to send.
    """

    def handle(chunks: Iterator[bytes], context: Any) -> Iterator[bytes]:
        with contextlib.closing(session(ServerStream(chunks, context))) as messages:  # type: ignore[type-var]
            for message in messages:
                yield from _chunks(message)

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


class ClientStream:
    """A site's end of its stream. Use it as a context manager.

    Args:
        proxy: The URL of an HTTP proxy. If empty, the variables https_proxy and no_proxy apply.
        is_check: Whether the site only tests the connection, and will not take part.
    """

    def __init__(self, address: str, identity: Identity, server: Party, proxy: str, is_check: bool = False) -> None:
        if proxy:  # gRPC would let these variables override the explicit proxy
            for name in ("no_proxy", "no_grpc_proxy"):
                os.environ.pop(name, None)
        credentials = grpc.ssl_channel_credentials(server.pem, identity.key_pem, identity.party.pem)
        options = [*KEEPALIVE, ("grpc.ssl_target_name_override", PARTY_HOST), ("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.secure_channel(address, credentials, options + [("grpc.http_proxy", proxy)] * bool(proxy))
        self._outbox = queue.SimpleQueue[bytes | None]()
        chunks = (chunk for message in iter(self._outbox.get, None) for chunk in _chunks(message))
        method = self._channel.stream_stream(f"/{SERVICE}/{METHOD}")
        self._inbox = method(chunks, metadata=[("weft-check", str(int(is_check)))])
        self._has_received = False

    def send(self, message: bytes) -> None:
        self._outbox.put(message)

    def receive(self, limit: int) -> bytearray:
        """Wait for the server's next message. The keepalive pings end the wait if the server is gone.

        Raise Unreachable if the connection never came up, PeerLost if it broke, and BadMessage above ``limit`` bytes.
        """
        try:
            message = _read(self._inbox, limit)
        except StopIteration:
            raise PeerLost("the server closed the connection") from None
        except grpc.RpcError as error:
            raise (PeerLost if self._has_received else Unreachable)(error.details() or "") from None
        self._has_received = True
        return message

    def flush(self) -> None:
        """End the stream, and wait briefly until the server has received everything."""
        self._outbox.put(None)
        with contextlib.suppress(grpc.FutureTimeoutError, grpc.FutureCancelledError):
            self._inbox.exception(FLUSH_S)

    def __enter__(self) -> ClientStream:
        return self

    def __exit__(self, *exc: object) -> None:
        self._outbox.put(None)
        self._channel.close()
