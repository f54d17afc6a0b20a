"""How a process reads files that may be on other hosts: directly from their keepers, or else through the launcher."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Mapping

import msgspec

from weft.clusters.channel import answer, result_of
from weft.clusters.gateway import Call
from weft.clusters.message_pipe import Closed, Pipe
from weft.comm.tls import context_of
from weft.errors import PeerLost
from weft.storage.stores import REMOTE_CHUNK_BYTES, Buffer, FileStore, RemoteStore, Store

CONNECT_S = 5.0
SILENCE_S = 30.0
REQUEST_BYTES = 4096
DISK = -1  # in place of a host: the launcher's disk

Address = tuple[str, int]


class Route(msgspec.Struct, frozen=True):
    """Where one file is: under ``name`` on ``host``. It has a ``path`` if that is the reader's own host."""

    host: int
    name: str
    path: str = ""
    address: Address | None = None


class RoutedStore(Store):
    """The files of one checkpoint or snapshot. A lost host raises PeerLost.

    Args:
        launcher: Calls the launcher, which relays a file if its keeper cannot be reached, as behind a firewall.
        key: The path of the run's key file, if there is one.
    """

    def __init__(self, routes: Mapping[str, Route], launcher: Call, key: str) -> None:
        self._routes = routes
        self._launcher = launcher
        self._key = key
        self._local = FileStore(lambda name: routes[name].path)
        self._remote = RemoteStore(self._fetch)
        self._pipes: dict[Address, Pipe] = {}
        self._unreachable: set[Address] = set()

    def close(self) -> None:
        while self._pipes:
            self._pipes.popitem()[1].close()

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        store = self._local if self._routes[name].path else self._remote
        return store.read_some(name, offset, buffer)

    def _fetch(self, name: str, offset: int, count: int) -> Buffer:
        route = self._routes[name]
        while route.address is not None and route.address not in self._unreachable:
            is_new = route.address not in self._pipes
            try:
                return self._fetch_from(route.address, [route.name, offset, count])
            except (Closed, OSError):
                self.close()
                if is_new:  # otherwise the keeper may only have closed an idle connection
                    self._unreachable.add(route.address)
        try:
            return bytes(self._launcher("read", host=route.host, name=route.name, offset=offset, count=count))
        except OSError as error:
            if route.host == DISK:
                raise
            raise PeerLost(f"The host with the snapshot's file {name} is lost ({error.strerror}).") from error

    def _fetch_from(self, address: Address, request: list[object]) -> bytes:
        if address not in self._pipes:
            self._pipes[address] = Pipe(_secured(socket.create_connection(address, CONNECT_S), self._key, False))
        pipe = self._pipes[address]
        pipe.send(request)
        replies = pipe.read()
        while not replies:
            replies = pipe.read()
        return bytes(result_of(replies[0]))


def serve_store(store: Store, host: str, key: str) -> Address:
    """Let other hosts read ``store`` for the rest of this process's life, and return the address."""
    listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)

    def serve(sock: socket.socket) -> None:
        with contextlib.suppress(Closed, OSError, TypeError, ValueError), _secured(sock, key, True) as stream:
            pipe = Pipe(stream, limit=REQUEST_BYTES)
            while True:
                for name, offset, count in pipe.read():
                    pipe.send(answer(lambda: store.get(name, offset, min(count, REMOTE_CHUNK_BYTES))))  # noqa: B023

    def accept() -> None:
        with listener, contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return host, listener.getsockname()[1]


def _secured(sock: socket.socket, key: str, server_side: bool) -> socket.socket:
    sock.settimeout(SILENCE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return context_of(key, server_side).wrap_socket(sock, server_side=server_side) if key else sock
