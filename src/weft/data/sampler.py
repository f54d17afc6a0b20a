"""Resumable distributed sampler that yields every example exactly once per epoch, on exactly one rank.

Each epoch is a permutation of all examples. It is divided into consecutive global batches, and each rank takes its part
of every batch. A *segment* is a stretch of an epoch that ran at one world size. The remaining order can be recomputed
from the seed, the epoch and the length of each segment, so the saved state is only a few integers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from weft.data.computed_order import ComputedOrder
from weft.data.partition import Indices, Partitioner, Random, Shuffle, check_shards, position_in_group
from weft.data.seeding import keyed
from weft.errors import ConfigError, DataError
from weft.utils.arithmetic import ceil_div

SLOT_SHIFT = 40  # the bits of an example's index
MAX_STORED_EXAMPLES = 10_000_000  # a longer order is computed; checkpoints depend on this value


class Draw(NamedTuple):
    """One rank's part of a global batch."""

    indices: Indices  # this rank's examples; may be empty
    total: int  # size of the global batch
    epoch: int
    last: bool  # True for the last step of the epoch


class ResumableSampler:
    """Base class that tracks, saves and restores a distributed sampler's position.

    ``partition`` describes how the examples are assigned to ranks. It must not change when a run resumes.
    """

    #: The remedy in the error for a checkpoint that does not match.
    _resume_with = "the original value"

    def __init__(self, num_examples: int, batch: int, rank: int, world: int, seed: int, partition: str) -> None:
        if batch < 1:
            raise ConfigError(f"batch={batch} is invalid. Use a global batch size of 1 or more.")
        if not 0 <= rank < world:
            raise ConfigError(
                f"Rank {rank} is invalid for world size {world}. The rank must be at least 0 and less than the world "
                "size."
            )
        self.num_examples = num_examples
        self.batch = batch
        self.rank = rank
        self.world = world
        self.seed = seed
        self._partition = partition
        self.epoch = 0
        self._past: list[tuple[int, int]] = []  # (world size, examples consumed) for earlier segments of this epoch
        self._drawn = 0  # examples consumed in the current segment

    @property
    def steps_per_epoch(self) -> int:
        """The number of global batches in an epoch at the current batch size."""
        return ceil_div(self.num_examples, self.batch)

    def state_dict(self) -> dict[str, Any]:
        """Return the sampler's position as a JSON-serializable dict, which is the same on every rank.

        ``segments`` has one [world size, examples consumed] pair for each stretch of the current epoch that ran at one
        world size.
        """
        current = [(self.world, self._drawn)] if self._drawn else []
        return {
            "num_examples": self.num_examples,
            "seed": self.seed,
            "partition": self._partition,
            "epoch": self.epoch,
            "segments": [list(segment) for segment in (*self._past, *current)],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a state saved by any rank.

        The world size and batch size may differ from the saved ones. With a fixed partition, the rest of the epoch is
        repartitioned for the new world size. Raises ConfigError if the dataset size, seed or partition has changed.
        """
        check_same_sampling(state, self.state_dict(), self._resume_with)
        self._begin(state["epoch"], [(world, drawn) for world, drawn in state["segments"]])

    def _begin(self, epoch: int, segments: list[tuple[int, int]]) -> None:
        self.epoch = epoch
        self._past = segments
        self._drawn = 0
        if segments and segments[-1][0] == self.world:
            *self._past, (_, self._drawn) = segments


class Sampler(ResumableSampler):
    """A distributed sampler that returns this rank's example indices for each global batch.

    All ranks must use the same arguments, except for ``rank``, and call ``next`` once per step. ``batch`` is the global
    batch size. The last batch of an epoch may be smaller.

    With ``Shuffle``, the global batches do not depend on the world size. Each is split evenly among the ranks, unless
    ``cut`` sets other sizes. With a fixed partition, each rank samples only from its own shard. The shards are
    interleaved in proportion to their sizes so that they end together, which can leave a rank with an empty local
    batch.

    More than ``MAX_STORED_EXAMPLES`` examples take no memory under ``Shuffle`` and ``Random``. After a change of the
    world size, such ``Random`` shards apply from the next epoch, and the rest of the current one is divided evenly.

    Raises DataError if there are more ranks than examples, or if the data cannot be partitioned.
    """

    def __init__(
        self,
        num_examples: int,
        batch: int,
        rank: int,
        world: int,
        seed: int,
        partitioner: Partitioner = Shuffle(),  # noqa: B008  (frozen)
        labels: npt.ArrayLike | None = None,
        keys: npt.ArrayLike | None = None,
    ) -> None:
        super().__init__(num_examples, batch, rank, world, seed, str(partitioner))
        check_shards(num_examples, world)
        self.partitioner = partitioner
        self._labels = labels
        self._keys = keys
        self._owner = self._owners(world)
        self._bounds: Sequence[int] = range(world + 1)  # relative start of each rank's part of a global batch
        self._order: Indices | ComputedOrder | None = None  # of the current segment, arranged lazily

    @property
    def _is_computed(self) -> bool:
        return has_computed_order(self.num_examples, self.partitioner)

    def next(self) -> Draw:
        if self._order is None:
            self._order = self._arrange()
        global_batch = range(len(self._order))[self._drawn : self._drawn + self.batch]
        self._latest = (self._order, global_batch)
        draw = Draw(
            self.local_batch(self.rank),
            len(global_batch),
            self.epoch,
            self._drawn + len(global_batch) == len(self._order),
        )
        if draw.last:
            self._begin(self.epoch + 1, [])
        else:
            self._drawn += len(global_batch)
        return draw

    def resize(self, num_examples: int) -> None:
        """Change the number of examples before an epoch begins. Raise DataError if the ranks own fixed shards."""
        if num_examples != self.num_examples and (self.partitioner.fixed or not num_examples):
            raise DataError(
                f"set_epoch changed the length of the training set from {self.num_examples} to {num_examples}, but it "
                "must not be empty, and a fixed partition or federated clients need the same examples in every epoch. "
                "Keep the length constant."
            )
        self.num_examples = num_examples

    def companion(self, index: int) -> int:
        """Return the index of a second example, which is used to pad a batch that contains only example ``index``.

        With a fixed partition, the second example comes from the same shard, unless that shard has no other example.
        """
        if self._is_computed and self.partitioner.fixed:
            start = self.rank + index % (self.num_examples // self.world - 1) * self.world
            order = ComputedOrder(self.num_examples, self.seed, epoch=0, shards=self.world)
            first, second = order[start : start + 2 * self.world : self.world]
            return int(second if first == index else first)
        shard = () if self._owner is None else np.flatnonzero(self._owner == self._owner[index])
        if len(shard) < 2:
            return opposite(index, 0, self.num_examples)
        return int(shard[opposite(int(np.searchsorted(shard, index)), 0, len(shard))])

    def cut(self, shares: Sequence[int]) -> None:
        """Set the local batch size of each rank, starting with the next batch.

        A smaller final batch is split in the same proportions. The contents of the global batches do not change, and
        the sizes are not saved in ``state_dict``.
        """
        if self.partitioner.fixed:
            raise ConfigError(
                f"Partition {self.partitioner.name!r} gives each rank a fixed shard, which determines its local batch "
                "size. Use 'shuffle' to set local batch sizes."
            )
        self._bounds = bounds_of(shares, self.world, self.batch)

    def _begin(self, epoch: int, segments: list[tuple[int, int]]) -> None:
        super()._begin(epoch, segments)
        self._order = None

    def local_batch(self, rank: int) -> Indices:
        """Return any rank's part of the latest global batch."""
        order, places = self._latest
        if not self.partitioner.fixed:
            begin, end = part_of(len(places), self._bounds, rank)
            return order[places.start + begin : places.start + end]
        if isinstance(order, ComputedOrder):
            begin = (rank - order.positions[places.start]) % self.world
            return order[places.start + begin : places.stop : self.world]
        assert self._owner is not None
        global_batch = order[places.start : places.stop]
        local: Indices = global_batch[self._owner[global_batch] == rank]
        return local

    def _owners(self, world: int) -> Indices | None:
        if self._is_computed or not self.partitioner.fixed:
            return None
        return self.partitioner.owners(self.num_examples, world, self.seed, self._labels, self._keys)

    def _arrange(self) -> Indices | ComputedOrder:
        """Return the sampling order for the rest of the epoch, without the examples used at earlier world sizes."""
        if self._is_computed:
            first_world = self._past[0][0] if self._past else self.world
            shards = first_world if self.partitioner.fixed else 1
            skipped = sum(drawn for _, drawn in self._past)
            return ComputedOrder(self.num_examples, self.seed, self.epoch, shards, skipped)
        left = keyed(self.seed, "epoch", self.epoch).permutation(self.num_examples)
        for world, drawn in self._past:
            unseen = np.ones(self.num_examples, np.bool_)
            unseen[_merge(left, self._owners(world))[:drawn]] = False
            left = left[unseen[left]]
        return _merge(left, self._owner)


def has_computed_order(num_examples: int, partitioner: Partitioner) -> bool:
    return num_examples > MAX_STORED_EXAMPLES and isinstance(partitioner, Shuffle | Random)


def check_same_sampling(
    saved: Mapping[str, Any], current: Mapping[str, Any], remedy: str = "the original value"
) -> None:
    for what in ("num_examples", "seed", "partition"):
        if saved.get(what) != current[what]:
            raise ConfigError(
                f"Cannot resume with {what}={current[what]!r}, because the checkpoint was saved with "
                f"{what}={saved.get(what)!r}. Resume with {remedy}, or start a new run."
            )


def with_slots(global_batch: Indices) -> Indices:
    """Store each example's position in the batch in the high bits of its index.

    A task's sampler may repeat an example. The slots give the copies different random numbers, however the batch is
    divided among workers and micro-batches.
    """
    return global_batch | np.arange(len(global_batch), dtype=np.int64) << SLOT_SHIFT


def without_slots(indices: Indices) -> Indices:
    return indices & ((1 << SLOT_SHIFT) - 1)


def slot_of(index: int) -> int:
    return index >> SLOT_SHIFT


def bounds_of(shares: Sequence[int], world: int, batch: int) -> list[int]:
    if len(shares) != world:
        raise ValueError(f"Expected one local batch size per rank (world size {world}), but got {list(shares)}.")
    if sum(shares) != batch:
        raise ValueError(f"The local batch sizes {list(shares)} must add up to {batch}, the global batch size.")
    if min(shares) < 0:
        raise ValueError(f"The local batch sizes {list(shares)} must not be negative.")
    return [0, *accumulate(shares)]


def part_of(count: int, bounds: Sequence[int], rank: int) -> tuple[int, int]:
    """Return the start and end of ``rank``'s slice of a batch of ``count`` examples.

    ``bounds`` holds the cumulative local batch sizes for a full batch, and is scaled to ``count``.
    """
    return count * bounds[rank] // bounds[-1], count * bounds[rank + 1] // bounds[-1]


def opposite(index: int, start: int, size: int) -> int:
    """Return the index that is ``size // 2`` positions after ``index``.

    The result wraps around within [start, start + size). A distant example is preferred because adjacent examples may
    be near-duplicates.
    """
    return start + (index - start + size // 2) % size


def _merge(examples: Indices, owner: Indices | None) -> Indices:
    """Reorder ``examples`` so that the shards are interleaved and all run out at about the same time.

    ``owner`` maps each example to its shard. If it is None, the order is unchanged. Example j of a shard of size m is
    sorted by the key (j + 1/2) / m, which preserves the order within each shard.
    """
    if owner is None:
        return examples
    shard = owner[examples]
    place = (position_in_group(shard) + 0.5) / np.bincount(shard)[shard]
    return examples[np.lexsort((shard, place))]  # equal fractions give equal floats, so ties go to the lower shard
