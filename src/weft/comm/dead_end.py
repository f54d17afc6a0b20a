"""A stand-in for the connections that a forked process must not use."""

from __future__ import annotations

import socket


def open_dead_end() -> int:
    """Return the descriptor of a socket that was never connected. Any use fails, and a write also sends SIGPIPE."""
    return socket.socket().detach()
