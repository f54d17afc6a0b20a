"""Pure functions that divide a batch by the lengths of its examples.

A micro-batch costs its padded size, which is its number of examples times the longest of them, plus a fixed overhead.
``deal`` gives the ranks equal work, and ``group`` divides one rank's examples. Both return positions in ``lengths``.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from weft.data.partition import Indices
from weft.utils.arithmetic import ceil_div

POOL_RANKS = 16  # each rank measures all examples of its pool, so this bounds its work at any world size
MAX_CUTS = 128  # the most positions at which ``cheapest_groups`` considers a cut


class Limits(NamedTuple):
    """The settings that decide the micro-batches of a local batch.

    Attributes:
        overhead: The fixed cost of a micro-batch, in tokens.
        tokens: The largest padded size, or None. A longer example is alone in its micro-batch.
        fewest: The minimum number of micro-batches, if there are enough examples.
        lockstep: If ranks wait for each other in each micro-batch, the number that run as one schedule. Otherwise 0.
    """

    overhead: int
    tokens: int | None = None
    fewest: int = 1
    lockstep: int = 0


def overhead_tokens(parameters: int, device: str, has_collectives: bool) -> int:
    """Estimate the fixed cost of a micro-batch, as the number of tokens that take equally long.

    The first term is for reading the weights and adding up their gradients, which grows with the model as a token's
    cost does. The second is for launching the operators, which does not.
    """
    tokens = 48 + 2e7 / parameters if device == "cpu" else 512 + 2e11 / parameters
    return round(6 * tokens if has_collectives else tokens)


def pool_of(rank: int, world: int) -> range:
    """Return the adjacent ranks with which ``rank`` trades examples."""
    pools = math.ceil(world / POOL_RANKS)
    number = ((rank + 1) * pools - 1) // world
    return range(number * world // pools, (number + 1) * world // pools)


def deal(lengths: Indices, sizes: Sequence[int]) -> list[Indices]:
    """Give rank r ``sizes[r]`` examples, with a total length that is about proportional to that number.

    The longest example goes to the rank with the least work (Graham 1969). All ranks get long and short examples, so
    they also stay balanced if an example has a fixed cost, or one that is quadratic in its length.
    """
    hands: list[list[int]] = [[] for _ in sizes]
    loads = [(0.0, -size, rank) for rank, size in enumerate(sizes) if size]
    heapq.heapify(loads)
    order = np.argsort(-lengths, kind="stable")
    for position, length in zip(order.tolist(), lengths[order].tolist(), strict=True):
        load, priority, rank = heapq.heappop(loads)
        hands[rank].append(position)
        if len(hands[rank]) < sizes[rank]:
            heapq.heappush(loads, (load + length / sizes[rank], priority, rank))
    return [np.array(hand, np.int64) for hand in hands]


def group(lengths: Indices, limits: Limits) -> list[Indices]:
    """Divide a local batch into non-empty micro-batches, from the longest examples to the shortest."""
    if not len(lengths):
        return []
    order = np.argsort(-lengths, kind="stable")
    descending = np.maximum(1, lengths[order])
    sizes = (even_groups if limits.lockstep else cheapest_groups)(descending, limits)

    count = min(len(lengths), round_up(max(len(sizes), limits.fewest), limits.lockstep or 1))
    while len(sizes) < count:
        largest = sizes.index(max(sizes))
        sizes[largest : largest + 1] = equal_sizes(sizes[largest], 2)
    return np.split(order, np.cumsum(sizes[:-1], dtype=np.int64))


def cheapest_groups(descending: Indices, limits: Limits) -> list[int]:
    """Return the sizes of the micro-batches with the lowest total cost, by dynamic programming over the cuts."""
    total = len(descending)
    starts = np.arange(total)
    if total > MAX_CUTS:
        starts = np.flatnonzero(np.diff(descending, prepend=0))  # a cut between equal lengths saves no padding
        starts = starts[:: math.ceil(len(starts) / MAX_CUTS)]
    cuts = np.append(starts, total)

    # The examples between two cuts take several micro-batches if they exceed a limit.
    longest = descending[starts, None]
    tokens = min(limits.tokens or math.inf, math.ceil(total / limits.fewest) * int(descending[0]))
    examples = cuts - starts[:, None]  # (start, end)
    counts = ceil_div(examples, np.maximum(1, int(tokens) // longest))
    costs = examples * longest + counts * limits.overhead

    best = np.zeros(len(cuts))  # the cost of all examples before each cut
    previous = [0] * len(cuts)
    for end in range(1, len(cuts)):
        candidates = best[:end] + costs[:end, end]
        previous[end] = int(candidates.argmin())
        best[end] = candidates[previous[end]]

    sizes: list[int] = []
    end = len(starts)
    while end:
        start = previous[end]
        sizes[:0] = equal_sizes(int(examples[start, end]), int(counts[start, end]))
        end = start
    return sizes


def even_groups(descending: Indices, limits: Limits) -> list[int]:
    """Return the sizes that minimize the largest padded size, because the slowest rank or stage sets the pace."""
    lengths = descending.tolist()

    def fill(tokens: int) -> list[int]:
        sizes = []
        start = 0
        while start < len(lengths):
            sizes.append(min(len(lengths) - start, max(1, tokens // lengths[start])))
            start += sizes[-1]
        return sizes

    most = min(limits.tokens or math.inf, len(lengths) * lengths[0])
    count = round_up(max(limits.fewest, len(fill(int(most)))), limits.lockstep)
    return fill(bisect_left(range(int(most)), True, key=lambda tokens: len(fill(tokens)) <= count))


def equal_sizes(total: int, count: int) -> list[int]:
    return [(total + number) // count for number in range(count)]


def round_up(value: int, multiple: int) -> int:
    return ceil_div(value, multiple) * multiple
