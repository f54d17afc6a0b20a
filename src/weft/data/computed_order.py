"""The order of an epoch as a function of the position, for datasets that are too large to store a permutation.

Checkpoints hold only a position, so any change to these functions changes the examples of resumed runs.
"""

from __future__ import annotations

import math

import numpy as np

from weft.data.partition import Indices
from weft.data.seeding import key_int, mixed

ROUNDS = 8
AHEAD = 512  # positions that are computed at once, because most of the cost of a few is fixed


def permute(positions: Indices, size: int, key: int, lanes: int = 1) -> Indices:
    """Apply the pseudorandom permutation of ``range(size)`` that ``key`` selects.

    Each position keeps its remainder modulo ``lanes``, and the lanes are permuted independently. This is a Feistel
    network over the smallest square that holds a lane. It is applied again to any result outside the lane (Black and
    Rogaway 2002, "Ciphers with Arbitrary Finite Domains").
    """
    side = np.uint64(math.isqrt((size - 1) // lanes) + 1)
    result = positions.astype(np.uint64)
    pending = np.arange(len(result))
    while len(pending):
        place, lane = np.divmod(result[pending], np.uint64(lanes))
        left, right = np.divmod(place, side)
        round_key = lane + np.uint64(key)
        for _ in range(ROUNDS):
            round_key = mixed(round_key)
            left, right = right, (left + mixed(round_key + right) % side) % side
        result[pending] = (left * side + right) * np.uint64(lanes) + lane
        pending = pending[result[pending] >= size]
    return result.astype(np.int64)


class ComputedOrder:
    """The examples of an epoch after the first ``skipped``. It can be sliced like an array.

    With several ``shards``, position p holds an example of shard ``p % shards``. The shards are random, equal in size,
    and the same in every epoch.
    """

    def __init__(self, size: int, seed: int, epoch: int, shards: int, skipped: int = 0) -> None:
        self.size = size
        self.shards = shards
        self.positions = range(skipped, size)
        self._epoch_key = key_int(seed, "epoch", epoch)
        self._partition_key = key_int(seed, "partition")
        self._known = range(0)  # the positions of ``_examples``
        self._examples: Indices = np.empty(0, np.int64)

    def __len__(self) -> int:
        return len(self.positions)

    def __getitem__(self, part: slice) -> Indices:
        wanted = self.positions[part]
        first = max(0, wanted.start - self._known.start) // wanted.step
        if self._known[first : first + len(wanted)] != wanted:
            first = 0
            self._known = range(wanted.start, self.size, wanted.step)[: max(AHEAD, len(wanted))]
            self._examples = self._compute(wanted.start + wanted.step * np.arange(len(self._known)))
        return self._examples[first : first + len(wanted)]

    def _compute(self, positions: Indices) -> Indices:
        shuffled = permute(positions, self.size, self._epoch_key, self.shards)
        return shuffled if self.shards == 1 else permute(shuffled, self.size, self._partition_key)
