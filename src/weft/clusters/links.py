"""Opens the links and endpoints that a ``LinkSpec`` describes.

The transports are imported late, because they load NumPy or torch, which a user's script must be the first to import.
"""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from weft.clusters.base import LinkSpec
from weft.clusters.gateway import LauncherStore
from weft.clusters.network_namespace import NetworkNamespace
from weft.comm.link import Link, SoloLink
from weft.machine.linux import descriptor_path, memory_file
from weft.machine.resource_limits import memory_left

if TYPE_CHECKING:
    from weft.comm.endpoint import Endpoint
    from weft.comm.hierarchical import Store


def open_link(spec: LinkSpec, rank: int, store: Store | None = None, shared: Any = None) -> Link:
    """Connect to the other ranks of a group, and return this rank's link. All ranks must call this.

    Args:
        store: Where the ranks find each other, unless they have ``shared``.
        shared: What the ranks' common parent has created for them. This is a ``Region`` for shared memory, this rank's
            ``Endpoint`` for TCP and threads, and the path of a file store for Gloo and NCCL.
    """
    from weft.comm import hierarchical
    from weft.comm.collectives import RingLink
    from weft.comm.shm import ShmLink

    members = spec.member_ids
    options: dict[str, Any] = {"members": members, "collective": spec.collective, "speed": spec.speed}
    link: Link
    match spec.transport:
        case "none":
            link = SoloLink()
        case "shm" if shared is not None:
            link = ShmLink(shared, rank, spec.deadline_s, members=members)
        case "shm":
            assert store is not None
            link = hierarchical.join_shared_memory(
                rank, range(spec.world), store, spec.nbytes, spec.deadline_s, members
            )
        case "tcp" | "inproc":
            endpoint = shared or open_endpoint(spec, rank, store)
            link = RingLink(endpoint, rank, spec.world, spec.transport, spec.deadline_s, **options)
        case "hierarchical":
            assert store is not None
            link = hierarchical.join_hosts(
                rank,
                spec.hosts,
                store,
                address=spec.host,
                nbytes=spec.nbytes,
                deadline_s=spec.deadline_s,
                key=spec.key,
                **options,
            )
        case _:
            from weft.comm.torch_distributed import TorchDistLink

            if shared is None:
                assert store is not None
                shared = hierarchical.torch_store_by_store(rank, members[0], store, spec.host, spec.deadline_s)
            return TorchDistLink(
                rank,
                spec.world,
                backend="nccl" if spec.transport == "nccl" else "gloo",
                store=shared,
                host=spec.host,
                deadline_s=spec.deadline_s,
                call_s=spec.call_s,
                nccl_s=spec.nccl_s,
            )
    link.deadline_s = spec.call_s
    return link


def open_endpoint(spec: LinkSpec, rank: int, store: Store | None, incarnation: int = 0) -> Endpoint:
    """Return a TCP endpoint whose peers publish their addresses in ``store``.

    Args:
        rank: This process's index in ``spec.member_ids``.
        incarnation: How often this process has been restarted within the attempt.
    """
    from weft.comm.hierarchical import endpoint_by_store

    assert store is not None
    members = spec.member_ids
    address = (spec.host, spec.port_of(rank))
    return endpoint_by_store(
        members[rank], members, store, address, spec.deadline_s, spec.key, incarnation, spec.token, spec.reconnects
    )


class GroupTransport:
    """A fork server's resources for one process group.

    A local group's shared memory, listening sockets or file store are created before its processes are forked, so that
    they inherit them. Any other group meets through the launcher's store.

    Args:
        namespaces: The network namespaces to place the processes in, if any.
    """

    def __init__(self, spec: LinkSpec, namespaces: Sequence[NetworkNamespace]) -> None:
        self.spec = spec
        self.namespaces = namespaces
        self.token = spec.token or secrets.token_hex(16)  # for a local group
        self.store = LauncherStore(spec.gateway, spec.rendezvous, spec.deadline_s)
        self.region: Any = None
        self.listeners: dict[int, socket.socket] = {}  # by process ID
        self.addresses: dict[int, tuple[str, int]] = {}
        self.store_fd: int | None = None

    def allocate(self) -> None:
        """Create the resources that the processes inherit. Call ``close`` even if this fails."""
        spec = self.spec
        if not spec.is_local:
            return
        if spec.transport == "shm":
            from weft.comm.shm import Region

            nbytes = spec.nbytes
            if spec.frames:  # payloads that do not fit in the heap use sockets
                nbytes = min(nbytes, memory_left() // (2 * spec.world))
            self.region = Region.create(spec.world, nbytes)
        if spec.transport == "tcp" or (spec.transport == "shm" and spec.frames):
            for rank, member in enumerate(spec.member_ids):
                self._listen(member, spec.host, spec.port_of(rank))
        elif spec.transport in ("gloo", "nccl"):
            self.store_fd = memory_file("weft-store")

    def _listen(self, member: int, host: str, port: int) -> None:
        from weft.comm.tcp import listen

        namespace = namespace_for(member, self.namespaces)
        if namespace is not None:
            listener = namespace.listen(port)
        else:
            listener = listen(host, port, insecure=self.spec.insecure or bool(self.spec.key))
        self.listeners[member] = listener
        self.addresses[member] = listener.getsockname()[:2]

    def link(self, rank: int) -> Link:
        shared = self.region
        if self.store_fd is not None:
            shared = descriptor_path(self.store_fd)
        elif self.spec.transport == "tcp":
            shared = self.endpoint(rank)
        return open_link(self.spec, rank, self.store, shared)

    def endpoint(self, rank: int, incarnation: int = 0) -> Endpoint:
        """Return the endpoint of ``rank``, and close the inherited listeners of all other ranks."""
        from weft.comm.shm import ShmEndpoint
        from weft.comm.tcp import TcpEndpoint

        spec = self.spec
        if not spec.is_local:
            return open_endpoint(spec, rank, self.store, incarnation)
        member = spec.member_ids[rank]
        listener = self.listeners[member]
        for other in self.listeners.values():
            if other is not listener:
                other.close()

        addresses = spec.addresses | self.addresses
        if spec.announced_host:
            addresses[member] = (spec.announced_host, addresses[member][1])
        options: dict[str, Any] = {"open_from": spec.open_from, "key": spec.key}
        options.update(token=self.token, reconnects=spec.reconnects)
        if spec.addresses:  # this process joins a running group; a peer of gossip connects in its rendezvous
            options.update(rejoin=True, dials=spec.open_from is None)
        else:
            options.update(incarnation=incarnation, dials=not incarnation)
        if self.region is None:
            return TcpEndpoint(member, listener, addresses, spec.deadline_s, **options)
        ranks = {member: rank for rank, member in enumerate(addresses)}
        return ShmEndpoint(member, listener, addresses, self.region, ranks, spec.deadline_s, **options)

    def mark_dead(self, member: int) -> None:
        rank = self.spec.rank_of(member)
        if self.region is not None and rank is not None:
            self.region.mark_dead(rank)
        if self.spec.frames and member in self.listeners:
            self.listeners[member].close()  # otherwise the kernel would keep accepting connections

    def listen_again(self, member: int) -> None:
        """Listen again on the address of an exited process. Raise AddressInUse if the port has been taken."""
        if self.spec.frames and member in self.listeners:
            self._listen(member, *self.addresses[member])

    def close(self) -> None:
        for listener in self.listeners.values():
            listener.close()
        if self.region is not None:
            self.region.close()
        if self.store_fd is not None:
            os.close(self.store_fd)


def namespace_for(member: int, namespaces: Sequence[NetworkNamespace]) -> NetworkNamespace | None:
    """Return the network namespace of process ``member``, chosen round-robin.

    Return None if there are none or ``member`` is negative, as it is for the preflight process. The process then stays
    in the fork server's namespace.
    """
    if member < 0 or not namespaces:
        return None
    return namespaces[member % len(namespaces)]
