"""Helpers for moving a process into a Linux network namespace, or opening a listening socket inside one."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from dataclasses import dataclass
from typing import NoReturn

import msgspec

from weft.errors import CommError, from_wire, to_wire
from weft.machine.linux import enter_namespace


@dataclass(frozen=True)
class NetworkNamespace:
    """A Linux network namespace.

    Attributes:
        address: IP address of its network interface.
        files: Paths of the namespace files that a process passes to ``setns``, in order, to enter it.
    """

    address: str
    files: tuple[str, ...]

    def enter(self) -> None:
        """Move this process into the namespace. The process must be single-threaded."""
        for path in self.files:
            try:
                enter_namespace(path)
            except OSError as error:
                raise CommError(f"Cannot enter the network namespace of {self.address}: {error.strerror}.") from error

    def listen(self, port: int) -> socket.socket:
        """Return a socket that listens inside the namespace, without entering it.

        A forked child creates the socket and passes it back. A socket stays in the namespace where it was created.
        """
        ours, theirs = socket.socketpair()
        with ours, theirs:
            sys.stdout.flush()
            sys.stderr.flush()
            if (pid := os.fork()) == 0:
                self._listen_and_end(port, theirs)
            theirs.close()
            try:
                detail, sockets, _, _ = socket.recv_fds(ours, 1 << 16, 1)
            finally:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)
        if not sockets:
            raise from_wire(msgspec.json.decode(detail)) if detail else CommError(f"Cannot listen on {self.address}.")
        listener = socket.socket(fileno=sockets[0])
        listener.setblocking(False)
        return listener

    def _listen_and_end(self, port: int, answers: socket.socket) -> NoReturn:
        try:
            from weft.comm.tcp import listen  # it imports NumPy, which a script must be the first to import

            self.enter()
            listener = listen(self.address, port, insecure=True)  # reachable only within the virtual network
            socket.send_fds(answers, [b"listens"], [listener.fileno()])
        except BaseException as error:
            answers.sendall(msgspec.json.encode(to_wire(error)))
        finally:
            os._exit(0)
