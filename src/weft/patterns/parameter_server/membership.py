"""Views, which assign shards to servers, and the pure logic that computes the next view after a failure.

A view names the coordinator and, for each shard, a chain of replicas (van Renesse and Schneider, OSDI'04). The head of
a chain accepts pushes and answers reads. Only the coordinator closes batches. Views are numbered by epochs. A new epoch
needs the votes of a majority of the run's original processes, including the workers, and each voter promises to ignore
earlier epochs. No replica applies an update until all replicas of all shards have it. This guarantees that:

- Every surviving replica has every update that was applied anywhere, so the next epoch can apply it everywhere
  (``decide``).
- Processes that missed a view cannot form a later one. A view only becomes active once a majority has it, and no
  process votes for a candidate whose view is older than its own.
- An excluded, partitioned or frozen server cannot apply further updates, because every chain has a member that has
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
    """The coordinator (``lead``) and the shard placement of one epoch.

    ``chains`` lists each shard's servers, head first. ``since`` holds the epoch in which each of them got the shard.
    """

    epoch: int
    lead: int
    chains: list[list[int]]
    since: list[list[int]]

    def is_valid_for(self, servers: Collection[int], shards: int) -> bool:
        """Return True if the view is well formed, has ``shards`` shards and names only the given ``servers``."""
        members = {self.lead, *(member for chain in self.chains for member in chain)}
        alike = len(self.chains) == len(self.since) == shards
        return (
            alike
            and self.epoch >= 0
            and members <= set(servers)
            and all(
                chain and len(chain) == len(since) == len(set(chain))
                for chain, since in zip(self.chains, self.since, strict=True)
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

    def behind(self, shard: int, member: int) -> list[int]:
        """Return the servers that follow ``member`` in the shard's chain."""
        chain = self.chains[shard]
        return chain[chain.index(member) + 1 :] if member in chain else []


def first_view(members: Sequence[int], replicas: int) -> View:
    """Return the initial view: one shard per server in ``members``, with its replicas on the servers that follow."""
    n = len(members)
    chains = [[members[(shard + k) % n] for k in range(replicas)] for shard in range(n)]
    return View(0, members[0], chains, [[0] * replicas for _ in chains])


class CopyState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The status of a shard replica after ``version`` updates.

    ``joined`` is the version of its pending update, or -1 if it has none. ``square`` and ``batch`` are that update's
    squared norm on this shard and its global batch.
    """

    shard: int
    version: int
    joined: int = -1
    square: float = 0.0
    batch: int = -1


class ServerStatus(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The status that a server sends with its vote.

    The server's view has the epoch ``of``. It has applied ``version`` updates, and the last one had the norm ``norm``.
    Those updates cover all batches before ``lowest`` and the batches in ``closed``.
    """

    of: int
    version: int
    copies: list[CopyState]
    lowest: int
    closed: list[int]
    norm: float = 0.0
    scores: Scores = Scores()


@dataclass(frozen=True)
class Decision:
    """A new view and the state that training continues from.

    All replicas move to ``version``, whose update has the norm ``norm``. ``fresh`` lists the (shard, server) pairs that
    need a state transfer. All batches before ``lowest`` and those in ``closed`` are then complete.
    """

    view: View
    version: int
    norm: float
    fresh: list[tuple[int, int]]
    lowest: int
    closed: list[int]


def majority(members: int) -> int:
    return members // 2 + 1


def decide(epoch: int, lead: int, base: View, told: Mapping[int, ServerStatus], replicas: int) -> Decision:
    """Compute the view for ``epoch``. Raise PeerLost if a shard has no replica left.

    ``told`` holds the status of each server that granted the epoch, and ``base`` is the newest view among them.
    """
    since = [dict(zip(*both, strict=True)) for both in zip(base.chains, base.since, strict=True)]
    valid = {  # excludes outdated replicas on servers that were dropped from a chain in the meantime
        (c.shard, m): c
        for m, t in told.items()
        for c in t.copies
        if c.shard < len(since) and t.of >= since[c.shard].get(m, math.inf)
    }
    chains = [[m for m in chain if (shard, m) in valid] for shard, chain in enumerate(base.chains)]
    if empty := [shard for shard, chain in enumerate(chains) if not chain]:
        gone = tuple(sorted(set(base.chains[empty[0]]) - told.keys())) or tuple(base.chains[empty[0]])
        names = ", ".join(map(str, gone))
        raise PeerLost(f"No replica of parameter shard {empty[0]} is left. Server {names} held it and is gone.", gone)
    copies = list(valid.values())
    top = max(max(c.version, c.joined) for c in copies)
    if any(top not in (c.version, c.joined) for c in copies):
        top -= 1  # some replica lacks this update, so no server has applied it
    norm = norm_of(top, chains, valid, told)
    fresh = rebalance_replicas(chains, sorted(told), replicas)
    order_by_load(chains, fresh)
    for shard, member in fresh:
        since[shard][member] = epoch
    held_since = [[since[shard][m] for m in chain] for shard, chain in enumerate(chains)]
    ahead = max((told[m] for _, m in valid), key=lambda t: t.version)
    closed = {*ahead.closed, *(c.batch for c in copies if c.joined == top > ahead.version)}
    lowest = next(batch for batch in itertools.count(ahead.lowest) if batch not in closed)
    view = View(epoch, lead, chains, held_since)
    return Decision(view, top, norm, fresh, lowest, sorted(batch for batch in closed if batch > lowest))


def norm_of(
    version: int,
    chains: Sequence[Sequence[int]],
    valid: Mapping[tuple[int, int], CopyState],
    told: Mapping[int, ServerStatus],
) -> float:
    """Return the norm of the update that produces ``version``.

    It is taken from a server that applied the update, or else computed from the shards' pending parts of it.
    """
    applied = [told[m].norm for _, m in valid if told[m].version == version]
    if applied:
        return applied[0]
    joined = [
        [valid[shard, m].square for m in chain if valid[shard, m].joined == version]
        for shard, chain in enumerate(chains)
    ]
    return math.sqrt(math.fsum(max(squares, default=0.0) for squares in joined))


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
    """Choose each chain's head: the server that already has the shard and heads the fewest other chains.

    Ties keep the existing order.
    """
    serves = Counter[int]()
    for shard, chain in enumerate(chains):
        able = [m for m in chain if (shard, m) not in fresh]
        first = min(able, key=lambda m: (serves[m], chain.index(m)))
        serves[first] += 1
        chain.remove(first)
        chain.insert(0, first)


class Voter:
    """One process's view and the highest epoch that it has promised. Adopting a view also counts as a promise."""

    def __init__(self, view: View) -> None:
        self.view, self.promised = view, view.epoch
        self.replaced: set[int] = set()  # servers that were restarted since the view was formed

    def __bytes__(self) -> bytes:
        return msgspec.msgpack.encode((self.promised, self.view))

    def restore_from(self, data: bytes) -> None:
        """Restore the state from the output of ``bytes(voter)``. Empty ``data`` leaves it unchanged."""
        if data:
            self.promised, self.view = msgspec.msgpack.decode(data, type=tuple[int, View])

    @property
    def is_free(self) -> bool:
        """Whether the process may still act in its view, because it has not promised a later epoch."""
        return self.promised == self.view.epoch

    def grants(self, epoch: int, candidate: int, view: View, is_there: Callable[[int], bool]) -> bool:
        """Decide whether to vote for ``candidate``, and record the promise if so.

        The candidate's ``view`` must not be older than ours, or it could undo updates. A process that can still reach
        the coordinator votes for no other candidate. Otherwise, two servers that cannot reach each other would take
        turns.
        """
        if epoch <= self.promised or view.epoch < self.view.epoch:
            return False
        if candidate != view.lead and view.lead not in self.replaced and is_there(view.lead):
            return False
        self.promised = epoch
        return True

    def adopts(self, view: View) -> bool:
        if view.epoch < self.promised or view.epoch <= self.view.epoch:
            return False
        self.view, self.promised = view, view.epoch
        self.replaced.clear()
        return True
