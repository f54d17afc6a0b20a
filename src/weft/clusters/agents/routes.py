"""How a keeper reads files on other hosts: directly from their keepers, or else through the launcher."""

from __future__ import annotations

import contextlib
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from weft.clusters.channel import answer, result_of
from weft.clusters.gateway import Call
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.port_token import is_same_token
from weft.comm.tls import context_of
from weft.errors import PeerLost
from weft.storage.stores import REMOTE_CHUNK_BYTES, RemoteStore, Store

CONNECT_S = 5.0
SILENCE_S = 30.0
REQUEST_BYTES = 4096
DISK = -1  # in place of a host: the launcher's disk

Address = tuple[str, int, str]  # a keeper's host and port, and the token that it requires


class Route(msgspec.Struct, frozen=True, array_like=True):
    """Where one file is: under ``name`` on ``host``. A keeper may serve it at ``address``."""

    host: int
    name: str
    address: Address | None = None


class Sender:
    """Sends each chunk of a store once, and refers every further host to the one that asked before it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._readers: dict[str, dict[int, Address]] = {}  # the latest one, by file and offset
        self._addresses: dict[Address, Address] = {}  # so that all chunks share one object per host
        self._lock = threading.Lock()

    def read(self, name: str, offset: int, count: int, reader: Address | None = None) -> memoryview | Address:
        """Return the data, or a keeper that has it. Only a ``reader`` that will lend the chunk itself is referred."""
        if reader is not None:
            reader = reader[0], reader[1], reader[2]  # it arrives as a list
            with self._lock:
                readers = self._readers.setdefault(name, {})
                previous = readers.get(offset, reader)
                readers[offset] = self._addresses.setdefault(reader, reader)
            if previous != reader:
                return previous
        return self._store.get(name, offset, min(count, REMOTE_CHUNK_BYTES))

    def forget(self) -> None:
        self._readers = {}


class Fetcher:
    """Fetches chunks from other hosts, for any number of threads. A lost host raises PeerLost.

    Args:
        launcher: Calls the launcher, which relays a file if its keeper cannot be reached, as behind a firewall.
        key: The path of the run's key file, if there is one.
    """

    def __init__(self, launcher: Call, key: str) -> None:
        self._launcher = launcher
        self._key = key
        self._idle: dict[tuple[int, Address], Pipe] = {}  # by thread
        self._unreachable: set[Address] = set()

    def close(self) -> None:
        """Close the connections that are not in use."""
        with contextlib.suppress(KeyError):
            while True:
                self._idle.popitem()[1].close()

    def store_for(self, route: Route) -> Store:
        return RemoteStore(lambda _, offset, count: self.fetch(route, offset, count))

    def fetch(self, route: Route, offset: int, count: int, reader: Address | None = None) -> bytes:
        """Return a range of a file. See ``Sender.read`` for ``reader``."""
        if self._unreachable:  # behind a firewall, each referral would cost a timeout
            reader = None
        reply = self._ask_holder(route, offset=offset, count=count, reader=reader)
        if not isinstance(reply, list | tuple):
            return bytes(reply)
        try:
            return bytes(self._ask((reply[0], reply[1], reply[2]), "lend", name=route.name, offset=offset))
        except (OSError, PeerLost):
            return self.fetch(route, offset, count)

    def _ask_holder(self, route: Route, **request: Any) -> Any:
        if route.address is not None:
            with contextlib.suppress(OSError):
                return self._ask(route.address, "read", name=route.name, **request)
            request["reader"] = None
        try:
            return self._launcher("read", host=route.host, name=route.name, **request)
        except OSError as error:
            if route.host == DISK:
                raise
            raise PeerLost(f"The host with the snapshot's file {route.name} is lost ({error.strerror}).") from error

    def _ask(self, address: Address, op: str, **args: Any) -> Any:
        slot = threading.get_ident(), address
        while address not in self._unreachable:
            pipe = self._idle.pop(slot, None)
            is_new = pipe is None
            try:
                pipe = pipe or Pipe(_secured(socket.create_connection(address[:2], CONNECT_S), self._key, False))
                pipe.send([address[2], op, args])
                replies = pipe.read()
                while not replies:
                    replies = pipe.read()
            except (Closed, OSError):
                if pipe is not None:
                    pipe.close()
                if is_new:  # otherwise the keeper may only have closed an idle connection
                    self._unreachable.add(address)
            else:
                self._idle[slot] = pipe
                return result_of(replies[0])
        raise ConnectionError(0, "its keeper cannot be reached")


def serve_hosts(methods: Mapping[str, Callable[..., Any]], host: str, key: str) -> Address:
    """Let other hosts call ``methods`` for the rest of this process's life, and return the address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
    token = secrets.token_hex(16)

    def serve(sock: socket.socket) -> None:
        with contextlib.suppress(Closed, OSError, TypeError, ValueError), _secured(sock, key, True) as stream:
            pipe = Pipe(stream, limit=REQUEST_BYTES)
            while True:
                for given, op, args in pipe.read():
                    if not is_same_token(given, token):
                        return
                    pipe.send(answer(lambda: methods[op](**args)))  # noqa: B023

    def accept() -> None:
        with listener, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return host, listener.getsockname()[1], token


def _secured(sock: socket.socket, key: str, server_side: bool) -> socket.socket:
    sock.settimeout(SILENCE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return context_of(key, server_side).wrap_socket(sock, server_side=server_side) if key else sock
