"""Factories that connect a group of ranks over each transport."""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path
from typing import Any

from weft.comm.collectives import RingLink
from weft.comm.hierarchical import HierarchicalLink
from weft.comm.inproc import inproc_endpoints
from weft.comm.link import Link, SoloLink
from weft.comm.shm import Region, ShmLink
from weft.comm.tcp import TcpEndpoint, listen
from weft.comm.torch_distributed import TorchDistLink
from weft.testing.conformance import Make, in_processes, in_threads

#: Shared-memory heap per rank, in bytes.
HEAP = 24 << 20
#: The ranks on each host.
Hosts = list[tuple[int, ...]]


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


def tcp_in_threads(collective: str = "auto") -> Make:
    def prepare(world: int) -> Any:
        listeners = [listen() for _ in range(world)]
        return listeners, {rank: sock.getsockname() for rank, sock in enumerate(listeners)}

    def connect(rank: int, world: int, shared: Any, deadline_s: float) -> Link:
        listeners, addresses = shared
        endpoint = TcpEndpoint(rank, listeners[rank], addresses, deadline_s)
        return RingLink(endpoint, rank, world, "tcp", deadline_s, collective=collective)

    return in_threads(connect, prepare)


def shm(heap: int = HEAP, *, processes: bool = False) -> Make:
    def connect(rank: int, world: int, region: Region, deadline_s: float) -> Link:
        return ShmLink(region, rank, deadline_s)

    def prepare(world: int) -> Region:
        return Region.create(world, heap)

    return in_processes(connect, prepare, Region.close) if processes else in_threads(connect, prepare)


class HostResources:
    """The resources that a launcher creates for a hierarchical link: a region per host and a socket per leader."""

    def __init__(self, hosts: Hosts, forked: bool) -> None:
        self.hosts, self.forked = hosts, forked
        self.regions = [Region.create(len(ranks), HEAP) for ranks in hosts]
        self.listeners = {ranks[0]: listen() for ranks in hosts} if len(hosts) > 1 else {}
        self.addresses = {leader: listener.getsockname() for leader, listener in self.listeners.items()}

    def connect(self, rank: int, deadline_s: float) -> Link:
        host = next(k for k, ranks in enumerate(self.hosts) if rank in ranks)
        here = self.hosts[host]
        inner: Link = SoloLink()
        if len(here) > 1:
            inner = ShmLink(self.regions[host], here.index(rank), deadline_s, members=here)
        for leader, listener in self.listeners.items():
            if self.forked and leader != rank:
                listener.close()
        outer = None
        if rank in self.listeners:
            endpoint = TcpEndpoint(rank, self.listeners[rank], self.addresses, deadline_s)
            outer = RingLink(endpoint, host, len(self.hosts), "tcp", deadline_s, members=list(self.addresses))
        return HierarchicalLink(inner, outer, self.hosts, rank, deadline_s)

    def close(self) -> None:
        for resource in (*self.regions, *self.listeners.values()):
            resource.close()


def hierarchical(hosts: Hosts | None = None, *, processes: bool = False) -> Make:
    """Connect ranks on ``hosts``. By default, each host has two consecutive ranks."""

    def connect(rank: int, world: int, resources: HostResources, deadline_s: float) -> Link:
        return resources.connect(rank, deadline_s)

    def prepare(world: int) -> HostResources:
        return HostResources(hosts or [tuple(range(world)[k : k + 2]) for k in range(0, world, 2)], processes)

    return in_processes(connect, prepare, HostResources.close) if processes else in_threads(connect, prepare)


TRANSPORTS: dict[str, Make] = {
    "inproc": inproc(),
    "tcp": tcp(),
    "shm": shm(processes=True),
    "hierarchical": hierarchical(processes=True),
    "gloo": in_processes(
        connect_gloo,
        prepare=lambda world: tempfile.TemporaryDirectory(),
        clean_up=lambda folder: folder.cleanup(),
    ),
}
