"""A socket at which strangers ask to join a run.

With a key file (comm/tls.py) only who holds it gets in; without, the address is a loopback one unless the user says otherwise. What a stranger sends is
bounded, and ends its own connection at the worst.
"""

from __future__ import annotations

import platform
import time
from contextlib import suppress

import msgspec

from weft.clusters.message_pipe import Closed, Pipe
from weft.comm.tcp import Address, listen
from weft.comm.tls import secured
from weft.version import __version__

HELLO_S = 5.0  # to say who one is, and to take what we say
MOST_STRANGERS = 64
HELLO_BYTES = 64 << 10  # at most, of one message of a stranger
ANY_HOST = ("0.0.0.0", "::")


class Hello(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What who joins says first."""

    version: str
    host: str
    task: str = ""  # the name of the one that it brings


class Refusal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    why: str
    waits: bool = False  # it may be another time


class Redirect(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The answer of a launcher that has joined itself: where the run listens."""

    address: str


class Entrance:
    def __init__(self, address: Address, insecure: bool, key: str) -> None:
        self.listener, self.key = listen(*address, insecure=insecure or bool(key)), key
        self.strangers: dict[Pipe, float] = {}  # and until when they have to say who they are

    @property
    def address(self) -> str:
        """To give to others: with this machine's name, if it listens on all of its addresses."""
        host, port = self.listener.getsockname()[:2]
        return address_text(platform.node() if host in ANY_HOST else host, port)

    def poll(self) -> list[tuple[Pipe, Hello]]:
        """Who has said hello, and has our version; without waiting. The caller answers them, and closes their connections."""
        self._accept()
        come = []
        for pipe, until in list(self.strangers.items()):
            try:
                if (hello := read_hello(pipe, until)) is None:
                    continue
                if hello.version == __version__:
                    come.append((pipe, hello))
                else:
                    why = f"the run is of Weft {__version__}, and who asks of {hello.version}: use the same version."
                    send_away(pipe, Refusal(why))
            except (Closed, msgspec.ValidationError):
                pipe.close()
            del self.strangers[pipe]
        return come

    def close(self) -> None:
        for pipe in self.strangers:
            pipe.close()
        self.listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # nobody, or one that has gone again
            while True:
                sock, _ = self.listener.accept()
                if len(self.strangers) == MOST_STRANGERS:
                    oldest = next(iter(self.strangers))
                    oldest.close()
                    del self.strangers[oldest]
                stranger = secured(sock, self.key, server_side=True)
                stranger.settimeout(HELLO_S)
                self.strangers[Pipe(stranger, HELLO_BYTES)] = time.monotonic() + HELLO_S


def read_hello(pipe: Pipe, until: float) -> Hello | None:
    """None: it has not come yet."""
    if pipe.ready(0) and (messages := pipe.read()):
        return msgspec.convert(messages[0], Hello)
    if time.monotonic() > until:
        raise Closed("it does not say who it is")
    return None


def send_away(pipe: Pipe, answer: Refusal | Redirect) -> None:
    with suppress(Closed):
        pipe.send({"refused" if isinstance(answer, Refusal) else "redirect": msgspec.to_builtins(answer)})
    pipe.close()


def address_text(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
