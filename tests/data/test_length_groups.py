"""Properties of the division of a batch by length, on seeded random batches."""

from itertools import combinations

import numpy as np
import pytest

from weft.data.length_groups import POOL_RANKS, Limits, deal, group, overhead_tokens, pool_of


def natural_lengths(rng, count):
    return rng.lognormal(3, 1.2, count).astype(np.int64).clip(max=512)


def padded_sizes(lengths, groups):
    return [len(each) * max(1, lengths[each].max()) for each in groups]


def all_divisions(lengths):
    for count in range(len(lengths)):
        for cuts in combinations(range(1, len(lengths)), count):
            yield np.split(np.argsort(lengths), cuts)


@pytest.mark.parametrize("lockstep", [0, 1, 3])
def test_groups_hold_each_example_once_and_respect_the_limits(lockstep):
    rng = np.random.default_rng(lockstep)
    for _ in range(150):
        lengths = natural_lengths(rng, rng.choice([1, 2, 7, 40, 900]))
        limits = Limits(rng.choice([1, 50, 10**6]), rng.choice([None, 1, 100, 2000]), rng.integers(1, 5), lockstep)
        groups = group(lengths, limits)

        assert sorted(np.concatenate(groups)) == list(range(len(lengths)))
        assert len(groups) >= min(limits.fewest, len(lengths))
        ungrouped = -(-len(lengths) // limits.fewest) * max(1, lengths.max())
        for each, size in zip(groups, padded_sizes(lengths, groups), strict=True):
            assert size <= min(ungrouped, limits.tokens or size) or len(each) == 1
        if lockstep:
            assert len(groups) % lockstep == 0 or len(groups) == len(lengths)
            assert limits.tokens or len(groups) < limits.fewest + lockstep


def test_groups_are_as_good_as_an_exhaustive_search():
    rng = np.random.default_rng(0)
    for _ in range(30):
        lengths = natural_lengths(rng, 7)
        overhead = rng.integers(1, 80)
        candidates = [padded_sizes(lengths, groups) for groups in all_divisions(lengths)]

        sizes = padded_sizes(lengths, group(lengths, Limits(overhead)))
        assert sum(sizes) + overhead * len(sizes) == min(sum(each) + overhead * len(each) for each in candidates)
        sizes = padded_sizes(lengths, group(lengths, Limits(overhead, fewest=3, lockstep=1)))
        assert max(sizes) == min(max(each) for each in candidates if len(each) == 3)


def test_dealing_keeps_the_examples_and_the_local_batch_sizes():
    rng = np.random.default_rng(0)
    for _ in range(100):
        sizes = rng.integers(0, 9, rng.integers(1, 7)).tolist()
        hands = deal(natural_lengths(rng, sum(sizes)), sizes)
        assert list(map(len, hands)) == sizes
        assert sorted(np.concatenate(hands)) == list(range(sum(sizes)))


@pytest.mark.parametrize("sizes", [[98] * 16, [64, 128, 256]])
def test_dealing_makes_the_work_proportional_to_the_sizes(sizes):
    lengths = natural_lengths(np.random.default_rng(0), sum(sizes))
    assert max(lengths[hand].mean() for hand in deal(lengths, sizes)) < 1.03 * lengths.mean()


def test_pools_are_small_and_partition_the_ranks():
    for world in [*range(1, 70), 1000, 1024]:
        pools = [pool_of(rank, world) for rank in range(world)]
        assert all(rank in pool for rank, pool in enumerate(pools))
        assert sum(map(len, set(pools))) == world
        assert all(min(world, POOL_RANKS // 2) <= len(pool) <= POOL_RANKS for pool in pools)


def test_gpus_and_collectives_get_fewer_microbatches():
    lengths = natural_lengths(np.random.default_rng(0), 256)
    cpu, sharded, gpu = (
        len(group(lengths, Limits(overhead_tokens(10**8, *where))))
        for where in (("cpu", False), ("cpu", True), ("cuda", False))
    )
    assert cpu > sharded > gpu
