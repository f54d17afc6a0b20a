"""A two-level link that uses shared memory within each host and TCP between one leader per host.

An all-reduce reduces within each host, then across the leaders, and then broadcasts within each host. For n bytes and h
hosts, each host sends 2(h-1)/h n bytes over the network, however many ranks it has. The result is bit-identical on all
ranks.

An error at either level is raised on all ranks. The three phases have staggered timeouts, so that an error names the
rank at fault and not a rank that is waiting for it.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from weft.comm.link import DEADLINE_S, Link, Op, RoutingLink, Sizes, SoloLink, Traffic, check_op
from weft.cost import AUTO, HIERARCHICAL, LinkSpeed
from weft.errors import CommError, DeadlineExceeded, Incompatible
from weft.machine.linux import descriptor_path, memory_file

if TYPE_CHECKING:
    import torch

    from weft.comm.tcp import Address, TcpEndpoint


class Store(Protocol):
    """The part of a torch store that the ranks need to find each other. ``get`` raises RuntimeError on a timeout."""

    def set(self, key: str, value: str, /) -> None: ...

    def get(self, key: str, /) -> bytes: ...

    def multi_get(self, keys: list[str], /) -> list[bytes]: ...

    def check(self, keys: list[str], /) -> bool: ...


class HierarchicalLink(Link):
    """A link composed of an intra-host link and an inter-host link. Both report errors with global ranks.

    Args:
        inner: Link among the ranks of this host, in the order given by ``hosts``.
        outer: Link among the leaders, in host order. None if this rank is not a leader or there is only one host.
        hosts: Ranks of each host. The first is its leader.
    """

    transport = HIERARCHICAL

    def __init__(
        self,
        inner: Link,
        outer: Link | None,
        hosts: Sequence[Sequence[int]],
        rank: int,
        deadline_s: float = DEADLINE_S,
    ) -> None:
        self.rank = rank
        self.world = sum(map(len, hosts))
        self.deadline_s = deadline_s
        self.hosts = hosts
        self._host = next(k for k, ranks in enumerate(hosts) if rank in ranks)
        self._inner = inner
        self._outer = outer
        self._parts = [inner] if outer is None else [outer, inner]
        self.traffic = Traffic()
        for part in self._parts:  # safe, because the two links are never active at the same time
            part.traffic = self.traffic
        self._grace_s = min(1.0, deadline_s / 4)
        self._until = 0.0
        self._error: CommError | None = None

    def allocate(self, numel: int, dtype: torch.dtype) -> torch.Tensor:
        return self._inner.allocate(numel, dtype)

    def all_reduce(self, buffers: Sequence[torch.Tensor], op: Op = "sum") -> None:
        check_op(op)
        with self._call(f"all_reduce {op}"):
            self._inner.all_reduce(buffers, op)
            if leaders := self._leaders():
                leaders.all_reduce(buffers, op)
            self._broadcast_in_host(buffers)

    def all_reduce_in_stages(self, flat: torch.Tensor) -> Iterator[None]:
        """Follow the three stages of the leaders' link. Whenever a leader waits for the network, its host waits too."""
        stages = self._outer.all_reduce_in_stages(flat) if self._outer else iter(())
        with self._call("all_reduce sum"):
            self._inner.all_reduce([flat])
            next(stages, None)
        yield

        with self._call("all_reduce sum"):
            self._leaders()
            next(stages, None)
            self._set_broadcast_timeout()
            self._inner.barrier()
        yield

        with self._call("all_reduce sum"):
            self._leaders()
            next(stages, None)
            self._broadcast_in_host([flat])

    def broadcast(self, buffers: Sequence[torch.Tensor], root: int = 0) -> None:
        self._check_root(root)
        home = next(k for k, ranks in enumerate(self.hosts) if root in ranks)
        with self._call(f"broadcast from {root}"):
            if self._host == home:
                self._inner.broadcast(buffers, self.hosts[home].index(root))
            else:
                self._inner.barrier()
            if leaders := self._leaders():
                leaders.broadcast(buffers, home)
            self._broadcast_in_host(buffers)

    def barrier(self) -> None:
        with self._call("barrier"):
            self._inner.barrier()
            if leaders := self._leaders():
                leaders.barrier()
            if len(self.hosts) > 1:
                self._set_broadcast_timeout()
                self._inner.barrier()

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        """Gather within each host, then exchange the lengths and the concatenated tensors between leaders."""
        import torch

        rows = tensor.detach() if tensor.dim() else tensor.detach().reshape(1)
        with self._call("all_gather"):
            parts = self._inner.all_gather(rows)
            if len(self.hosts) == 1:
                gathered = parts
                order = list(self.hosts[0])
            else:
                order = [rank for ranks in self.hosts for rank in ranks]
                lengths = torch.tensor([len(part) for part in parts])
                if leaders := self._leaders():
                    lengths = torch.cat(leaders.all_gather(lengths))
                    all_rows = torch.cat(leaders.all_gather(torch.cat(parts)))
                else:
                    lengths = torch.empty(self.world, dtype=torch.int64)
                self._broadcast_in_host([lengths])
                if not leaders:
                    all_rows = rows.new_empty((int(lengths.sum()), *rows.shape[1:]))
                self._broadcast_in_host([all_rows])
                gathered = [part.clone() for part in torch.split(all_rows, lengths.tolist())]
        by_rank = dict(zip(order, gathered, strict=True))
        return [by_rank[k] if tensor.dim() else by_rank[k].reshape(()) for k in range(self.world)]

    def all_to_all(self, rows: torch.Tensor) -> torch.Tensor:
        """Exchange rows directly within each host, and through the leaders between hosts."""
        here = list(self.hosts[self._host])
        away = [rank for host, ranks in enumerate(self.hosts) if host != self._host for rank in ranks]
        given = rows.detach().cpu()
        received = given.new_empty(given.shape)
        with self._call("all_to_all"):
            received[here] = self._inner.all_to_all(given[here])
            if away:
                received[away] = self._through_leaders(given[away])
        return received.to(rows.device)

    def _through_leaders(self, rows: torch.Tensor) -> torch.Tensor:
        """Exchange one row with each rank of the other hosts, in host order. This may overwrite ``rows``."""
        import torch

        def route_in_host(sends: dict[int, torch.Tensor], receives: dict[int, torch.Tensor]) -> None:
            if isinstance(self._inner, RoutingLink):  # otherwise the leader is alone
                self._inner.route(sends, receives, rows)

        if self._outer is None:
            route_in_host({0: rows}, {})
            self._set_broadcast_timeout()
            route_in_host({}, {0: rows})
            return rows

        # Collect the rows of this host.
        local = self._inner.world
        outgoing = rows.new_empty(local, *rows.shape)  # (sender, receiver, n)
        outgoing[0] = rows
        route_in_host({}, {k: outgoing[k] for k in range(1, local)})

        # Exchange one message with each other leader.
        sizes = {host: len(ranks) for host, ranks in enumerate(self.hosts) if host != self._host}
        incoming = rows.new_empty(len(rows), local, rows.shape[1])  # (sender, receiver, n)
        sends = [part.contiguous() for part in torch.split(outgoing, list(sizes.values()), dim=1)]
        receives = torch.split(incoming, list(sizes.values()))
        longest = rows[0].expand(max(map(len, self.hosts)) ** 2, -1)
        leaders = self._leaders()
        assert isinstance(leaders, RoutingLink)
        leaders.route(dict(zip(sizes, sends, strict=True)), dict(zip(sizes, receives, strict=True)), longest)

        # Give each rank of this host its rows.
        self._set_broadcast_timeout()
        route_in_host({k: incoming[:, k].contiguous() for k in range(1, local)}, {})
        return incoming[:, 0]

    def all_to_all_uneven(self, flat: torch.Tensor, sizes: Sizes) -> torch.Tensor:
        """Relay the parts for other hosts through the leaders, in three hops."""
        import torch

        leader_of = {rank: ranks[0] for ranks in self.hosts for rank in ranks}
        here = self.hosts[self._host]
        paths = []
        for sender, receiver in itertools.product(range(self.world), repeat=2):
            is_local = leader_of[sender] == leader_of[receiver]
            via = (receiver, receiver) if is_local else (leader_of[sender], leader_of[receiver])
            paths.append((sender, *via, receiver))
        parts = torch.split(flat.detach().cpu(), list(sizes[self.rank]))
        held = {(self.rank, receiver): part for receiver, part in enumerate(parts)}
        empty = parts[0][:0]

        def relay(link: Link, ranks: Sequence[int], hop: int) -> None:
            index = {rank: k for k, rank in enumerate(ranks)}
            totals = [[0] * len(ranks) for _ in ranks]
            outgoing, incoming = [], []
            for path in paths:
                start, end = path[hop : hop + 2]
                sender, receiver = path[0], path[-1]
                if start == end or start not in index or end not in index:
                    continue
                totals[index[start]][index[end]] += sizes[sender][receiver]
                if start == self.rank:
                    outgoing.append((index[end], sender, receiver))
                if end == self.rank:
                    incoming.append((index[start], sender, receiver))
            given = torch.cat([empty, *(held.pop(each[1:]) for each in sorted(outgoing))])
            pairs = [each[1:] for each in sorted(incoming)]
            lengths = [sizes[sender][receiver] for sender, receiver in pairs]
            held.update(zip(pairs, torch.split(link.all_to_all_uneven(given, totals), lengths), strict=False))

        with self._call("all_to_all"):
            relay(self._inner, here, hop=0)
            if leaders := self._leaders():
                relay(leaders, [ranks[0] for ranks in self.hosts], hop=1)
            if len(self.hosts) > 1:
                self._set_broadcast_timeout()
                relay(self._inner, here, hop=2)
        return torch.cat([held[sender, self.rank] for sender in range(self.world)]).to(flat.device)

    def all_reduce_bytes(self, nbytes: int) -> int:
        within = self._inner.all_reduce_bytes(nbytes)
        if self._outer is None:
            return within
        return within + self._outer.all_reduce_bytes(nbytes) + (self._inner.world - 1) * nbytes

    def pace(self, bytes_per_s: float) -> None:
        if self._outer is None:
            raise Incompatible(
                f"Cannot limit the bandwidth of rank {self.rank}, because it communicates only through shared memory. "
                f"Limit rank {self.hosts[self._host][0]} instead, which handles the network traffic of that host."
            )
        self._outer.pace(bytes_per_s)

    def interrupt(self, error: CommError) -> None:
        for part in self._parts:
            part.interrupt(error)

    def fail(self, error: CommError) -> None:
        self._error = self._error or error
        for part in self._parts:
            part.fail(error)

    def close(self) -> None:
        for part in self._parts:
            part.close()

    # The phases of a call

    @contextmanager
    def _call(self, purpose: str) -> Iterator[None]:
        if self._error is not None:
            raise self._error
        self._until = time.monotonic() + self.deadline_s
        self._inner.deadline_s = self.deadline_s
        for part in self._parts:
            part.purpose = purpose
        try:
            yield
        except BaseException as error:
            self.fail(
                error if isinstance(error, CommError) else CommError(f"{purpose} failed: {error!r}.", (self.rank,))
            )
            raise

    def _leaders(self) -> Link | None:
        """Return the link between hosts with its timeout updated, or None if this rank has no such link."""
        if self._outer is not None:
            self._outer.deadline_s = self._left(1)
        return self._outer

    def _broadcast_in_host(self, buffers: Sequence[torch.Tensor]) -> None:
        if len(self.hosts) > 1:
            self._set_broadcast_timeout()
            self._inner.broadcast(buffers, 0)

    def _set_broadcast_timeout(self) -> None:
        self._inner.deadline_s = self._left(2)

    def _left(self, graces: int) -> float:
        return round(max(self._until - time.monotonic(), 0.0) + graces * self._grace_s, 3)


def join_hosts(
    rank: int,
    hosts: Sequence[Sequence[int]],
    store: Store,
    *,
    address: str,
    nbytes: int,
    deadline_s: float,
    members: Sequence[int] = (),
    collective: str = AUTO,
    speed: LinkSpeed | None = None,
    key: str = "",
) -> HierarchicalLink:
    """Connect to the other ranks through ``store`` and return this rank's hierarchical link.

    Args:
        hosts: Ranks of each host. The first is its leader.
        address: Address on which this host's leader listens.
        nbytes: Size of each rank's shared-memory heap.
        members: Process IDs in rank order, for error messages.
        key: Path of the shared key file. If empty, traffic is neither encrypted nor authenticated.

    Raises:
        DeadlineExceeded: If a rank does not join within ``deadline_s``.
    """
    names = tuple(members) or tuple(range(sum(map(len, hosts))))
    here = next(ranks for ranks in hosts if rank in ranks)
    inner = join_shared_memory(rank, here, store, nbytes, deadline_s, names) if len(here) > 1 else SoloLink()
    outer = None
    if rank == here[0] and len(hosts) > 1:
        from weft.comm.collectives import RingLink

        leaders = [names[ranks[0]] for ranks in hosts]
        endpoint = endpoint_by_store(names[rank], leaders, store, (address, 0), deadline_s, key)
        outer = RingLink(
            endpoint,
            hosts.index(here),
            len(hosts),
            "tcp",
            deadline_s,
            members=leaders,
            collective=collective,
            speed=speed,
        )
    return HierarchicalLink(inner, outer, hosts, rank, deadline_s)


def join_shared_memory(
    rank: int, here: Sequence[int], store: Store, nbytes: int, deadline_s: float, names: Sequence[int]
) -> Link:
    """Create the shared-memory link of one host. The leader creates a file, which the others open through /proc.

    Args:
        here: The ranks on this host, including ``rank``. The first is the leader.
        nbytes: The size of each rank's shared heap.
        names: The process number of every rank, indexed by rank.
    """
    from weft.comm.shm import Region, ShmLink

    key = f"memory/{here[0]}"
    if rank == here[0]:
        fd = memory_file("weft")
        region = Region.create(len(here), nbytes, fd)
        store.set(key, f"{descriptor_path(fd)} {int(region.crowded)}")
    else:
        path, crowded = _published_by(names[here[0]], key, store, deadline_s).split()
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        region = Region.create(len(here), nbytes, fd, crowded == "1")
    try:
        link = ShmLink(region, here.index(rank), deadline_s, members=[names[r] for r in here])
        link.barrier()  # keep the descriptor open until every rank has opened the file
    finally:
        os.close(fd)
    return link


def endpoint_by_store(
    member: int,
    group: Sequence[int],
    store: Store,
    at: Address,
    deadline_s: float,
    key: str,
    incarnation: int = 0,
    token: str = "",
    reconnects: bool = False,
) -> TcpEndpoint:
    """Listen at ``at``, and connect to the other processes of ``group``. A respawned process keeps its address.

    Args:
        key: The path of the shared key file, or "" for unencrypted traffic.
        incarnation: The restart count of this process.
        token: Only peers with the same token are accepted. By default, the first process shares one through ``store``.
        reconnects: See ``TcpEndpoint``.
    """
    from weft.comm.tcp import TcpEndpoint, listen

    if incarnation:
        at = _parse_address(_published_by(member, f"address/{member}", store, deadline_s))
    listener = listen(*at, insecure=True)  # the session has checked that
    try:
        store.set(f"address/{member}", f"{at[0]} {listener.getsockname()[1]}")
        if not token and member == group[0] and not incarnation:
            store.set("token", secrets.token_hex(16))
        addresses = _all_addresses(member, group, store, deadline_s)
        token = token or _published_by(group[0], "token", store, deadline_s)
    except BaseException:
        listener.close()
        raise
    return TcpEndpoint(
        member,
        listener,
        addresses,
        deadline_s,
        incarnation,
        dials=not incarnation,
        key=key,
        token=token,
        reconnects=reconnects,
    )


def _all_addresses(member: int, group: Sequence[int], store: Store, deadline_s: float) -> dict[int, Address]:
    """Return each process's address. The first process collects them, so that the store's work is linear."""
    keys = [f"address/{other}" for other in group]
    try:
        if member == group[0]:
            store.set("addresses", b",".join(store.multi_get(keys)).decode())
        listed = store.get("addresses").decode().split(",")
    except RuntimeError as error:
        late = 0
        with contextlib.suppress(RuntimeError):  # the store may be lost
            late = bisect.bisect_left(range(len(keys)), True, key=lambda k: not store.check(keys[: k + 1]))
        raise _did_not_join(group[late % len(group)], deadline_s, error) from error
    return dict(zip(group, map(_parse_address, listed), strict=True))


def _parse_address(text: str) -> Address:
    host, port = text.split()
    return host, int(port)


def torch_store_by_store(rank: int, first: int, store: Store, address: str, deadline_s: float) -> Any:
    """Return a torch store for Gloo or NCCL. Rank 0, whose process ID is ``first``, hosts it on a free port."""
    from weft.comm.tcp import listen
    from weft.comm.torch_distributed import connect_store

    if rank:
        host, port = _parse_address(_published_by(first, "store", store, deadline_s))
        return connect_store(host, port, prefix="weft", deadline_s=deadline_s)
    listener = listen(address, insecure=True)
    own_port = listener.getsockname()[1]
    hosted = connect_store(address, own_port, prefix="weft", deadline_s=deadline_s, serve=True, listener=listener)
    store.set("store", f"{address} {own_port}")
    return hosted


def _published_by(member: int, key: str, store: Store, deadline_s: float) -> str:
    try:
        return store.get(key).decode()
    except RuntimeError as error:
        raise _did_not_join(member, deadline_s, error) from error


def _did_not_join(member: int, deadline_s: float, error: RuntimeError) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"Rank {member} did not join within {deadline_s:g} s ({str(error).splitlines()[0]}). Check that it "
        "is running, or use a longer --deadline.",
        (member,),
    )
