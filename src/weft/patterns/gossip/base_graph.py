"""The ``base:K`` graph, which reaches exact consensus in a few rounds for any number of peers.

Each peer has at most K partners per round. This is the Base-(K+1) graph of Takezawa et al. 2023, arXiv 2305.11420.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations, zip_longest
from typing import NamedTuple

import numpy as np

ROUNDING = 1e-9
Matrix = np.ndarray[tuple[int, int], np.dtype[np.float64]]


class Partners(NamedTuple):
    """The undirected edges of one mixing round, with their weights.

    A peer's weight for its own model is 1 minus the sum of its edge weights.
    """

    weights: dict[tuple[int, int], float]

    def matrix(self, n: int) -> Matrix:
        result = np.zeros((n, n))
        for (i, j), weight in self.weights.items():
            result[i, j] = result[j, i] = weight
        result[np.diag_indices(n)] = 1 - result.sum(axis=1)
        return result


def base_rounds(n: int, most: int) -> list[Partners]:
    """Return the rounds of the graph for ``n`` peers with at most ``most`` partners each.

    The result is the shorter of two constructions. The first applies ``_by_digits`` to all peers. The second splits the
    peers into equal parts, using the prime factors of ``n`` up to ``most + 1``, and averages first within and then
    across the parts.
    """
    peers = list(range(n))
    by_digits = _by_digits(peers, most)
    smooth = math.prod(factor for factor in _factors(n) if factor <= most + 1)
    if smooth in (1, n):
        return by_digits
    parts = [peers[k::smooth] for k in range(smooth)]
    first = _merge_rounds([_by_digits(part, most) for part in parts])
    across = _merge_rounds([_by_factors(list(column), most) for column in zip(*parts, strict=True)])
    return min(by_digits, first + across, key=len)


def _by_factors(peers: Sequence[int], most: int) -> list[Partners]:
    """Return rounds that average within groups and then across groups, like a butterfly network.

    Each peer has at most ``most`` partners per round, so no prime factor of the number of peers may be larger than
    ``most + 1``.
    """
    result: list[Partners] = []
    stride = 1
    for size in _group_sizes(len(peers), most + 1):
        weights: dict[tuple[int, int], float] = {}
        for first in range(len(peers)):
            if first // stride % size == 0:
                group = [peers[first + k * stride] for k in range(size)]
                weights |= dict.fromkeys(combinations(group, 2), 1 / size)
        result.append(Partners(weights))
        stride *= size
    return result


def _group_sizes(n: int, most: int) -> list[int]:
    """Split ``n`` into a small number of factors that are each at most ``most``.

    No prime factor of ``n`` may exceed ``most``.
    """
    sizes: list[int] = []
    for factor in sorted(_factors(n), reverse=True):
        k = next((k for k, size in enumerate(sizes) if size * factor <= most), None)
        if k is None:
            sizes.append(factor)
        else:
            sizes[k] *= factor
    return sizes


def _by_digits(peers: Sequence[int], most: int) -> list[Partners]:
    """Return rounds that reach exact consensus for any number of peers.

    Write the number of peers in base b = ``most + 1``. That splits them into a_1 blocks of b^p_1 peers, a_2 blocks of
    b^p_2 peers and so on, largest first. The blocks of one size form a part.

    1. Each part averages internally.
    2. For each part in turn, every peer of the later parts exchanges with one peer in each of its blocks. The weight is
    chosen so that each of those blocks, and the later parts taken together, have the global mean.
    3. Each block averages internally.
    """
    base = most + 1
    n = len(peers)
    if all(factor <= base for factor in _factors(n)):
        return _by_factors(peers, most)
    parts: list[list[Sequence[int]]] = []
    start = 0
    for power in range(int(math.log(n, base) + ROUNDING), -1, -1):
        size = base**power
        if count := (n - start) // size:
            parts.append([peers[start + k * size : start + (k + 1) * size] for k in range(count)])
            start += count * size
    within = [_by_factors([peer for block in part for peer in block], most) for part in parts]
    first = _merge_rounds(within)
    last: list[list[Partners]] = []  # the rounds of each part after step 1
    meetings: list[Partners] = []
    for k, part in enumerate(parts[:-1]):
        later = [peer for other in parts[k + 1 :] for block in other for peer in block]
        here = sum(map(len, part))
        weight = here / (here + len(later)) / len(part)
        weights = {(peer, block[place]): weight for block in part for place, peer in enumerate(later)}
        meetings.append(Partners(weights))
    for k, part in enumerate(parts):
        met = meetings[: k + 1]
        last.append([*[Partners({})] * len(met), *_merge_rounds([_by_factors(block, most) for block in part])])
    return first + _merge_rounds([meetings, *last])


def _merge_rounds(each: Sequence[Sequence[Partners]]) -> list[Partners]:
    """Merge the round sequences of disjoint groups of peers so that they run concurrently."""
    return [
        Partners({edge: weight for partners in together for edge, weight in partners.weights.items()})
        for together in zip_longest(*each, fillvalue=Partners({}))
    ]


def _factors(n: int) -> list[int]:
    result = []
    factor = 2
    while factor * factor <= n:
        while n % factor == 0:
            result.append(factor)
            n //= factor
        factor += 1
    return result + ([n] if n > 1 else [])
