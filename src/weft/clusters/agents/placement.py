"""Decides which agent starts each worker and server."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from weft.utils.arithmetic import ceil_div


def place_workers(slots: Sequence[int], workers: int) -> list[int]:
    """Return the agent of each worker. Agents get consecutive ranks, and are filled as evenly as ``slots`` allows."""
    turns = (agent for turn in range(max(slots)) for agent, most in enumerate(slots) if turn < most)
    return sorted(itertools.islice(turns, workers))


def place_servers(has_workers: Sequence[bool], servers: int, replicas: int) -> list[int]:
    """Return the host of each server, preferring hosts without workers.

    A shard's replicas are on consecutive servers, wrapping around at the end. If taking turns puts two on one host,
    the hosts are used in rounds of nearly equal length, which separates the replicas whenever any placement does.
    """
    hosts = sorted(range(len(has_workers)), key=lambda host: has_workers[host])
    for count in range(has_workers.count(False) or len(hosts), len(hosts) + 1):
        if not shares_hosts(in_turn := [hosts[server % count] for server in range(servers)], replicas):
            return in_turn
        rounds = ceil_div(servers, count)
        if servers // rounds >= replicas:
            break
    return [host for turn in range(rounds) for host in hosts[: (servers + rounds - 1 - turn) // rounds]]


def shares_hosts(placed: Sequence[int], replicas: int) -> bool:
    """Return True if two replicas of some shard are on the same host."""
    ring = [*placed, *placed]
    return any(len(set(ring[first : first + replicas])) < replicas for first in range(len(placed)))
