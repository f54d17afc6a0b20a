"""Ports for programs that a test must tell in advance where to listen."""

import random
import socket
from contextlib import ExitStack
from pathlib import Path

FIRST = 10_000
BLOCK = 8  # workers listen on the given port plus their rank
_claims = []


def free_port() -> int:
    """Return the first of BLOCK consecutive free ports, which no other test gets while this process lives.

    They are outside the kernel's ephemeral range, so no outgoing connection takes one before the program listens.
    """
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    blocks = range(FIRST, 65_536 - BLOCK, BLOCK)
    blocks = [first for first in blocks if first + BLOCK <= low or first > high] or list(blocks)
    random.SystemRandom().shuffle(blocks)
    for first in blocks:
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0weft-test-port-{first}")
            with ExitStack() as stack:
                for port in range(first, first + BLOCK):
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
        except OSError:
            claim.close()
            continue
        _claims.append(claim)
        return first
    raise OSError(f"There are no {BLOCK} consecutive free ports.")
