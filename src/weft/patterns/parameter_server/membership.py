"""The assignment of shards to servers (a "view"), and the logic that computes a new one after a failure.

A view names the coordinator and, for each shard, a chain of replicas (van Renesse and Schneider, OSDI'04). The head of
a chain accepts pushes and answers reads. Only the coordinator closes batches. Views are numbered by epochs. A new epoch
needs the votes of a majority of the run's original processes, including the workers, and each voter promises to ignore
earlier epochs. No replica applies an update until all replicas of all shards have it.

This has three consequences. First, every surviving replica has every update that was applied anywhere, so the next
epoch can apply it everywhere (see ``decide``). Second, processes that missed a view cannot form a later one, because a
view only becomes active once a majority has it, and no process votes for a candidate whose view is older than its own.
Third, an excluded, partitioned or frozen server cannot apply further updates, because every chain has a member that has
promised to ignore it.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from weft.errors import PeerLost
from weft.resilience.scoreboard import Scores


class View(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An assignment of roles to servers, which stays in effect until the next election.

    Attributes:
        epoch: The number of this view, which increases with each election.
        lead: The rank of the coordinator.
        chains: For each shard, the servers that hold a replica. The first one serves the workers.
        added_in: For each entry of ``chains``, the epoch in which that server received the shard.
    """

    epoch: int
    lead: int
    chains: list[list[int]]
    added_in: list[list[int]]

    def is_valid_for(self, servers: Collection[int], shards: int) -> bool:
        """Return True if the view is well formed, has ``shards`` shards and names only the given ``servers``."""
        alike = len(self.chains) == len(self.added_in) == shards
        return (
            alike
            and self.epoch >= 0
            and self.servers <= set(servers)
            and all(
                chain and len(chain) == len(added_in) == len(set(chain))
                for chain, added_in in zip(self.chains, self.added_in, strict=True)
            )
        )

    @property
    def servers(self) -> set[int]:
        """The coordinator and all servers that hold a shard."""
        return {self.lead, *(member for chain in self.chains for member in chain)}

    def served_by(self, member: int) -> list[int]:
        return [shard for shard, chain in enumerate(self.chains) if chain[0] == member]

    def held_by(self, member: int) -> list[int]:
        return [shard for shard, chain in enumerate(self.chains) if member in chain]

    def successors(self, shard: int, member: int) -> list[int]:
        """Return the servers that follow ``member`` in the shard's chain."""
        chain = self.chains[shard]
        return chain[chain.index(member) + 1 :] if member in chain else []


def first_view(members: Sequence[int], replicas: int) -> View:
    """Return the initial view, in which server i serves shard i and the next ``replicas - 1`` servers hold copies."""
    n = len(members)
    chains = [[members[(shard + k) % n] for k in range(replicas)] for shard in range(n)]
    return View(0, members[0], chains, [[0] * replicas for _ in chains])


class CopyState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The status of one replica of a shard, as reported during an election.

    Attributes:
        shard: The index of the shard.
        version: The number of updates applied to the replica.
        pending: The version of an update that is aggregated but not yet applied, or -1 if there is no such update.
        squared_norm: The squared norm of that update's gradient on this shard.
        batch: The global batch of that update.
    """

    shard: int
    version: int
    pending: int = -1
    squared_norm: float = 0.0
    batch: int = -1


class ServerStatus(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The training progress that a server reports with its vote.

    Attributes:
        view_epoch: The epoch of the server's current view.
        version: The number of updates that the server has applied.
        copies: The status of each shard replica on the server.
        lowest: The first global batch that has not been applied.
        closed: The batches after ``lowest`` that have already been applied.
        norm: The gradient norm of the last update.
        scores: The latest validation scores.
    """

    view_epoch: int
    version: int
    copies: list[CopyState]
    lowest: int
    closed: list[int]
    norm: float = 0.0
    scores: Scores = Scores()


@dataclass(frozen=True)
class ElectionOutcome:
    """The outcome of an election: a new view, and the state that training resumes from.

    Attributes:
        view: The new view.
        version: The parameter version that all replicas must reach.
        norm: The gradient norm of the update that produces ``version``.
        fresh: The (shard, server) pairs of new replicas, which still need a copy of the shard.
        lowest: The first global batch that ``version`` does not include.
        closed: The batches after ``lowest`` that ``version`` already includes.
    """

    view: View
    version: int
    norm: float
    fresh: list[tuple[int, int]]
    lowest: int
    closed: list[int]


def majority(members: int) -> int:
    return members // 2 + 1


def decide(epoch: int, lead: int, base: View, statuses: Mapping[int, ServerStatus], replicas: int) -> ElectionOutcome:
    """Compute the outcome of an election.

    Args:
        epoch: The epoch of the new view.
        lead: The rank of the new coordinator.
        base: The newest view held by any server that voted.
        statuses: The status of each server that voted, by rank.
        replicas: The desired number of replicas per shard.

    Raises:
        PeerLost: If a shard has no replica left.
    """
    # Find the replicas that are left.
    added_in = [dict(zip(*both, strict=True)) for both in zip(base.chains, base.added_in, strict=True)]
    valid = {  # excludes outdated replicas on servers that were dropped from a chain in the meantime
        (c.shard, m): c
        for m, t in statuses.items()
        for c in t.copies
        if c.shard < len(added_in) and t.view_epoch >= added_in[c.shard].get(m, math.inf)
    }
    chains = surviving_chains(base, valid, statuses)

    # Choose the version that training resumes from.
    copies = list(valid.values())
    top = max(max(c.version, c.pending) for c in copies)
    if any(top not in (c.version, c.pending) for c in copies):
        top -= 1  # some replica lacks this update, so no server has applied it
    norm = norm_of(top, chains, valid, statuses)

    # Replace the lost replicas.
    fresh = rebalance_replicas(chains, sorted(statuses), replicas)
    order_by_load(chains, fresh)
    for shard, member in fresh:
        added_in[shard][member] = epoch
    held_since = [[added_in[shard][m] for m in chain] for shard, chain in enumerate(chains)]

    ahead = max((statuses[m] for _, m in valid), key=lambda t: t.version)
    lowest, closed = batch_progress(top, ahead, copies)
    view = View(epoch, lead, chains, held_since)
    return ElectionOutcome(view=view, version=top, norm=norm, fresh=fresh, lowest=lowest, closed=closed)


def surviving_chains(
    base: View, valid: Collection[tuple[int, int]], statuses: Mapping[int, ServerStatus]
) -> list[list[int]]:
    """Return the chains of ``base`` with only the ``valid`` (shard, server) pairs. Raise PeerLost if one is empty."""
    chains = [[m for m in chain if (shard, m) in valid] for shard, chain in enumerate(base.chains)]
    if empty := [shard for shard, chain in enumerate(chains) if not chain]:
        gone = tuple(sorted(set(base.chains[empty[0]]) - statuses.keys())) or tuple(base.chains[empty[0]])
        names = ", ".join(map(str, gone))
        holders = f"Server {names} held it and is" if len(gone) == 1 else f"Servers {names} held it and are"
        raise PeerLost(f"No replica of parameter shard {empty[0]} is left. {holders} gone.", gone)
    return chains


def batch_progress(version: int, ahead: ServerStatus, copies: Sequence[CopyState]) -> tuple[int, list[int]]:
    """Return the first global batch that ``version`` does not include, and the later ones that it does.

    ``ahead`` is the status of the server that has applied the most updates.
    """
    closed = set(ahead.closed)
    if version > ahead.version:
        closed.update(copy.batch for copy in copies if copy.pending == version)
    lowest = next(batch for batch in itertools.count(ahead.lowest) if batch not in closed)
    return lowest, sorted(batch for batch in closed if batch > lowest)


def norm_of(
    version: int,
    chains: Sequence[Sequence[int]],
    valid: Mapping[tuple[int, int], CopyState],
    statuses: Mapping[int, ServerStatus],
) -> float:
    """Return the gradient norm of the update that produces ``version``.

    Use the norm recorded by a server that has applied the update. If no server has, combine the per-shard norms.

    Args:
        chains: The servers that hold each shard.
        valid: The state of each valid replica, by (shard, server).
    """
    applied = [statuses[m].norm for _, m in valid if statuses[m].version == version]
    if applied:
        return applied[0]
    pending = [
        [valid[shard, m].squared_norm for m in chain if valid[shard, m].pending == version]
        for shard, chain in enumerate(chains)
    ]
    return math.sqrt(math.fsum(max(squares, default=0.0) for squares in pending))


def rebalance_replicas(chains: list[list[int]], servers: Sequence[int], replicas: int) -> list[tuple[int, int]]:
    """Add missing replicas to ``chains`` and balance them across the servers. Return the new (shard, server) pairs.

    New replicas go to the least loaded servers. Replicas are then moved until the loads differ by at most one, if
    possible.
    """
    held = Counter(dict.fromkeys(servers, 0))
    held.update(member for chain in chains for member in chain)
    fresh: list[tuple[int, int]] = []

    def add(shard: int, server: int) -> None:
        chains[shard].append(server)
        held[server] += 1
        fresh.append((shard, server))

    for shard in sorted(range(len(chains)), key=lambda shard: len(chains[shard])):
        for _ in range(min(replicas, len(servers)) - len(chains[shard])):
            add(shard, min((s for s in servers if s not in chains[shard]), key=lambda s: (held[s], s)))
    while True:
        moves = [
            (held[full] - held[least], shard, full, least)
            for least in servers
            for shard, chain in enumerate(chains)
            if least not in chain
            for full in chain
            if held[full] - held[least] > 1
            and (any((shard, m) not in fresh for m in chain if m != full) or (shard, full) in fresh)
        ]
        if not moves:
            return fresh
        _, shard, full, least = max(moves, key=lambda move: (move[0], -move[1]))
        chains[shard].remove(full)
        held[full] -= 1
        if (shard, full) in fresh:
            fresh.remove((shard, full))
        add(shard, least)


def order_by_load(chains: list[list[int]], fresh: Collection[tuple[int, int]]) -> None:
    """Reorder each chain in place to spread the workers' requests evenly over the servers.

    The new head is the server that heads the fewest chains so far. New replicas (``fresh``) are not eligible, and ties
    keep the existing order.
    """
    serves = Counter[int]()
    for shard, chain in enumerate(chains):
        able = [m for m in chain if (shard, m) not in fresh]
        first = min(able, key=lambda m: (serves[m], chain.index(m)))
        serves[first] += 1
        chain.remove(first)
        chain.insert(0, first)


class Voter:
    """The election state of one process: its current view, and the highest epoch that it has voted for or adopted."""

    def __init__(self, view: View) -> None:
        self.view = view
        self.promised = view.epoch
        self.replaced: set[int] = set()  # servers that were restarted since the view was formed

    def __bytes__(self) -> bytes:
        return msgspec.msgpack.encode((self.promised, self.view))

    def restore_from(self, data: bytes) -> None:
        """Restore the state saved by ``bytes(voter)``. Do nothing if ``data`` is empty."""
        if data:
            self.promised, self.view = msgspec.msgpack.decode(data, type=tuple[int, View])

    @property
    def is_free(self) -> bool:
        """Whether this process may still act in its current view, meaning that it has not voted for a later epoch."""
        return self.promised == self.view.epoch

    def grants(self, epoch: int, candidate: int, view: View, is_reachable: Callable[[int], bool]) -> bool:
        """Decide whether to vote for ``candidate`` in ``epoch``, and record the vote if so.

        The vote is refused in these cases:

        - This process has already voted for ``epoch`` or a later one.
        - The candidate's ``view`` is older than this process's view, so electing it could undo updates.
        - Another server is the coordinator, is still reachable, and has not restarted. Without this rule, two servers
          that cannot reach each other would keep replacing one another.
        """
        if epoch <= self.promised or view.epoch < self.view.epoch:
            return False
        if candidate != view.lead and view.lead not in self.replaced and is_reachable(view.lead):
            return False
        self.promised = epoch
        return True

    def adopts(self, view: View) -> bool:
        if view.epoch < self.promised or view.epoch <= self.view.epoch:
            return False
        self.view = view
        self.promised = view.epoch
        self.replaced.clear()
        return True
