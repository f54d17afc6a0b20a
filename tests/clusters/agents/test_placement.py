"""The placement of workers and servers, compared with an exhaustive search."""

import math
from itertools import product

from weft.clusters.agents.placement import place_servers, place_workers, shares_hosts


def separates(placed, replicas):
    shards = ([placed[(shard + k) % len(placed)] for k in range(replicas)] for shard in range(len(placed)))
    return all(len(set(hosts)) == replicas for hosts in shards)


def test_workers_are_spread_as_evenly_as_possible():
    for slots in product(range(4), repeat=3):
        for workers in range(1, sum(slots) + 1):
            placed = place_workers(slots, workers)
            counts = tuple(map(placed.count, range(3)))
            possible = [each for each in product(*(range(most + 1) for most in slots)) if sum(each) == workers]
            assert placed == sorted(placed)
            assert counts in possible
            assert sorted(counts, reverse=True) == min(sorted(each, reverse=True) for each in possible)


def test_replicas_are_separated_whenever_that_is_possible():
    for hosts, servers, replicas in product(range(1, 5), range(1, 8), range(1, 5)):
        if replicas > servers:
            continue
        is_possible = any(separates((0, *rest), replicas) for rest in product(range(hosts), repeat=servers - 1))
        for has_workers in product([False, True], repeat=hosts):
            placed = place_servers(has_workers, servers, replicas)
            assert len(placed) == servers
            assert separates(placed, replicas) == is_possible != shares_hosts(placed, replicas)


def test_servers_prefer_hosts_without_workers_and_minimize_the_highest_load():
    for hosts, servers in product(range(1, 5), range(8)):
        for has_workers in product([False, True], repeat=hosts):
            preferred = [host for host in range(hosts) if not has_workers[host]] or range(hosts)
            counts = list(map(place_servers(has_workers, servers, 1).count, preferred))
            assert sum(counts) == servers
            assert min(counts) == servers // len(counts)
            assert max(counts) == math.ceil(servers / len(counts))
