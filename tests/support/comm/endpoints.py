"""Groups of connected endpoints."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from typing import Any

from weft.comm.endpoint import Endpoint
from weft.comm.shm import Region, ShmEndpoint
from weft.comm.tcp import TcpEndpoint, listen

DEADLINE_S = 20.0


def in_thread(fn: Callable[[], Any]) -> Callable[[], Any]:
    """Start ``fn`` in a thread, and return a function that waits for its result."""
    result: list[Any] = []

    def go() -> None:
        try:
            result.append(fn())
        except BaseException as error:
            result.append(error)

    thread = threading.Thread(target=go, daemon=True)
    thread.start()

    def wait() -> Any:
        thread.join(DEADLINE_S)
        assert result, "the thread did not finish in time"
        if isinstance(result[0], BaseException):
            raise result[0]
        return result[0]

    return wait


class Mesh:
    """Connected TCP endpoints in one process. With ``heap``, each has that many bytes of shared memory."""

    def __init__(self, num_members: int, heap: int = 0, key: str = "") -> None:
        self.key = key
        listeners = [listen() for _ in range(num_members)]
        self.region = Region.create(num_members, heap) if heap else None
        self.addresses = {k: sock.getsockname() for k, sock in enumerate(listeners)}
        waits = [in_thread(lambda k=k: self.join(k, listeners[k])) for k in range(num_members)]
        self.members: list[TcpEndpoint] = [wait() for wait in waits]

    def join(self, member: int, listener: socket.socket, incarnation: int = 0, rejoin: bool = False) -> TcpEndpoint:
        if self.region is not None:
            ranks = {k: k for k in self.addresses}
            return ShmEndpoint(member, listener, self.addresses, self.region, ranks, DEADLINE_S, incarnation, rejoin)
        return TcpEndpoint(member, listener, self.addresses, DEADLINE_S, incarnation, rejoin, key=self.key)


def kill(endpoint: Endpoint) -> None:
    """Close a TCP endpoint's sockets, as the kernel does when its process is killed."""
    assert isinstance(endpoint, TcpEndpoint)
    for connection in endpoint._connected.values():
        connection.sock.close()
    endpoint._listener.close()
