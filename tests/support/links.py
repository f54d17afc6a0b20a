"""Factories that connect a group of ranks over each transport."""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path
from typing import Any

from weft.comm.collectives import RingLink
from weft.comm.inproc import inproc_endpoints
from weft.comm.link import Link
from weft.comm.tcp import TcpEndpoint, listen
from weft.comm.torch_distributed import TorchDistLink
from weft.testing.conformance import Make, in_processes, in_threads


def connect_inproc(rank: int, world: int, endpoints: Any, deadline_s: float, collective: str = "auto") -> Link:
    endpoints[rank].deadline_s = deadline_s
    return RingLink(endpoints[rank], rank, world, "inproc", deadline_s, collective=collective)


def connect_tcp(rank: int, world: int, listeners: Any, deadline_s: float, collective: str = "auto") -> Link:
    addresses = {k: sock.getsockname() for k, sock in enumerate(listeners)}
    for k, sock in enumerate(listeners):
        if k != rank:
            sock.close()
    endpoint = TcpEndpoint(rank, listeners[rank], addresses, deadline_s)
    return RingLink(endpoint, rank, world, "tcp", deadline_s, collective=collective)


def connect_gloo(rank: int, world: int, folder: Any, deadline_s: float) -> Link:
    return TorchDistLink(rank, world, store=Path(folder.name) / "store", deadline_s=deadline_s)


def tcp(collective: str = "auto") -> Make:
    return in_processes(
        functools.partial(connect_tcp, collective=collective),
        prepare=lambda world: [listen() for _ in range(world)],
        clean_up=lambda listeners: [sock.close() for sock in listeners],
    )


def inproc(collective: str = "auto") -> Make:
    return in_threads(functools.partial(connect_inproc, collective=collective), inproc_endpoints)


TRANSPORTS: dict[str, Make] = {
    "inproc": inproc(),
    "tcp": tcp(),
    "gloo": in_processes(
        connect_gloo,
        prepare=lambda world: tempfile.TemporaryDirectory(),
        clean_up=lambda folder: folder.cleanup(),
    ),
}
