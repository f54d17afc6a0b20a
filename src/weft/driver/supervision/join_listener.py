"""The socket on which a run listens for workers that want to join.

If the run has a key file (comm/tls.py), only clients with that key can connect. Otherwise only loopback addresses are
allowed, where a client needs the port's token, unless the user passes --insecure. Until a client is admitted, its
messages are limited in size. An invalid message closes only that client's connection.
"""

from __future__ import annotations

import platform
import time
from contextlib import suppress

import msgspec

from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.port_token import REMEDY, PortToken
from weft.comm.tcp import ANY_HOST, Address, keep_alive, listen
from weft.comm.tls import secured
from weft.version import __version__

HELLO_S = 5.0  # timeout for a client to send its Hello, and to receive the reply
MAX_PENDING_CLIENTS = 64
HELLO_BYTES = 64 << 10  # maximum message size before a client is admitted


class JoinRequest(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The first message from a client that wants to join."""

    version: str
    host: str
    task: str = ""  # the class name of the client's task instance, if it has one
    is_direct: bool = False  # the client cannot reach the run's launcher, so a peer must not redirect it
    token: str = ""  # see clusters/port_token.py


class Refusal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    why: str
    waits: bool = False  # the client should retry later


class Redirect(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A worker's reply to a join request, which redirects the client to the address of the run's launcher."""

    address: str


class JoinListener:
    def __init__(self, address: Address, insecure: bool, key: str) -> None:
        self.listener = listen(*address, insecure=insecure or bool(key))
        self.key = key
        self._token = PortToken(self.listener.getsockname(), key)
        self.pending: dict[Pipe, float] = {}  # clients that have not sent their Hello, with their deadlines

    @property
    def address(self) -> str:
        """The address for clients to connect to. A wildcard host is replaced by this machine's name."""
        host, port = self.listener.getsockname()[:2]
        return address_text(platform.node() if host in ANY_HOST else host, port)

    def poll(self) -> list[tuple[Pipe, JoinRequest]]:
        """Return the connection and ``JoinRequest`` message of each new client, without blocking.

        Clients without the token or with a different Weft version are rejected here. The caller must reply to the
        others, and is responsible for closing their connections.
        """
        self._accept()
        come = []
        for pipe, until in list(self.pending.items()):
            try:
                if (hello := read_hello(pipe, until)) is None:
                    continue
                if not self._token.admits(hello.token):
                    reply_and_close(pipe, Refusal(f"this client does not have the run's token. {REMEDY}"))
                elif hello.version == __version__:
                    come.append((pipe, hello))
                else:
                    why = (
                        f"the run uses Weft {__version__}, but this client uses {hello.version}. Use the same version."
                    )
                    reply_and_close(pipe, Refusal(why))
            except (Closed, msgspec.ValidationError):
                pipe.close()
            del self.pending[pipe]
        return come

    def close(self) -> None:
        for pipe in self.pending:
            pipe.close()
        self._token.close()
        self.listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # no connection is pending, or the client has disconnected
            while True:
                sock, _ = self.listener.accept()
                if len(self.pending) == MAX_PENDING_CLIENTS:
                    oldest = next(iter(self.pending))
                    oldest.close()
                    del self.pending[oldest]
                stranger = secured(keep_alive(sock), self.key, server_side=True)
                stranger.settimeout(HELLO_S)
                self.pending[Pipe(stranger, HELLO_BYTES)] = time.monotonic() + HELLO_S


def read_hello(pipe: Pipe, until: float) -> JoinRequest | None:
    """Return the client's Hello, or None if it has not arrived yet. Raises Closed after the time ``until``."""
    if pipe.ready(0) and (messages := pipe.read()):
        return msgspec.convert(messages[0], JoinRequest)
    if time.monotonic() > until:
        raise Closed("the client did not identify itself in time")
    return None


def reply_and_close(pipe: Pipe, answer: Refusal | Redirect) -> None:
    with suppress(Closed):
        pipe.send({"refused" if isinstance(answer, Refusal) else "redirect": msgspec.to_builtins(answer)})
    pipe.close()


def address_text(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
