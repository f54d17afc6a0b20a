"""A long dataset is shuffled without an array of its length."""

from __future__ import annotations

import tracemalloc
from fractions import Fraction

import numpy as np
import pytest

from weft.data import computed_order
from weft.data.computed_order import permute
from weft.data.partition import Random, Shuffle
from weft.data.sampler import Sampler
from weft.data.seeding import keyed
from weft.data.shard_sampler import apportion

pytestmark = pytest.mark.ci

HUGE = 10**9
both_partitions = pytest.mark.parametrize("partition", [Shuffle(), Random()], ids=str)


@pytest.fixture
def low_threshold(monkeypatch):
    monkeypatch.setattr("weft.data.sampler.MAX_STORED_EXAMPLES", 100)
    monkeypatch.setattr(computed_order, "AHEAD", 50)


def history(partition, worlds):
    """Return the local batches of each step, with a resume on each number of workers after seven steps."""
    state = None
    steps = []
    for world in worlds:
        samplers = [Sampler(203, 10, rank, world, 0, partition) for rank in range(world)]
        for sampler in samplers if state else ():
            sampler.load_state_dict(state)
        steps += [[sampler.next().indices.tolist() for sampler in samplers] for _ in range(7)]
        state = samplers[0].state_dict()
    return steps


def examples_of(steps):
    return [index for step in steps for local in step for index in local]


@pytest.mark.parametrize("lanes", [1, 3, 16])
def test_every_size_is_permuted_within_its_lanes(lanes):
    for size in (*range(1, 40), 9999, 10_000, 10_001):
        positions = np.arange(size)
        order = permute(positions, size, key=size, lanes=lanes)
        assert np.array_equal(np.sort(order), positions)
        assert np.array_equal(order % lanes, positions % lanes)


@both_partitions
def test_each_example_comes_once_per_epoch_across_resizes(low_threshold, partition):
    steps = history(partition, [3, 4, 3, 1, 12, 2])
    assert sorted(examples_of(steps[:21])) == sorted(examples_of(steps[21:])) == list(range(203))
    assert all(np.ptp(list(map(len, step))) <= 1 for step in steps)


@both_partitions
def test_a_resume_is_exact(low_threshold, partition):
    sampler = Sampler(203, 10, 1, 3, 0, partition)
    assert [step[1] for step in history(partition, [3] * 6)] == [sampler.next().indices.tolist() for _ in range(42)]


def test_the_order_does_not_depend_on_the_workers(low_threshold):
    assert examples_of(history(Shuffle(), [3, 4, 12, 2])) == examples_of(history(Shuffle(), [1] * 4))


def test_a_rank_keeps_its_random_shard(low_threshold):
    sampler = Sampler(203, 203, 2, 3, 0, Random())
    first, second = (sampler.next().indices.tolist() for _ in range(2))
    assert first != second
    assert set(first) == set(second)
    assert len({index % 3 for index in first}) == 3
    assert all(sampler.companion(index) in set(first) - {index} for index in first)


def test_smaller_datasets_have_a_stored_order(low_threshold):
    order = Sampler(100, 100, 0, 1, 5).next().indices
    assert np.array_equal(order, keyed(5, "epoch", 0).permutation(100))


def test_the_order_that_checkpoints_refer_to_is_unchanged():
    assert Sampler(HUGE, 4, 1, 2, 0).next().indices.tolist() == [551313200, 562645043]
    assert Sampler(HUGE, 4, 1, 2, 0, Random()).next().indices.tolist() == [719566898, 268821821]


@both_partitions
def test_neighbors_ranks_epochs_and_seeds_are_independent(partition):
    def start(rank=0, epoch=0, seed=0):
        sampler = Sampler(HUGE, 100_000, rank, 2, seed, partition)
        sampler.load_state_dict(sampler.state_dict() | {"epoch": epoch})
        return sampler.next().indices

    order = start()
    for other in (np.roll(order, 1), np.roll(order, 31_623), start(rank=1), start(epoch=1), start(seed=1)):
        for cells in (order * 32 // HUGE * 32 + other * 32 // HUGE, order % 32 * 32 + other % 32):
            counts = np.bincount(cells, minlength=1024)
            assert 0.8 < counts.var() / counts.mean() < 1.2  # 4.5 standard deviations of the chi-squared statistic


@both_partitions
@pytest.mark.parametrize(("size", "world"), [(10**7 + 1, 4), (10**12, 4096)])
def test_memory_grows_with_neither_the_length_nor_the_ranks(partition, size, world):
    tracemalloc.start()
    try:
        sampler = Sampler(size, 64 * world, 3, world, 0, partition)
        sampler.load_state_dict(sampler.state_dict() | {"segments": [[7, size // 2]]})
        assert len(sampler.next().indices) == 64
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("scale", [10**3, 10**9, 10**12])
def test_shards_are_apportioned_exactly_at_any_size(scale):
    sizes = np.random.default_rng(0).integers(scale // 10, scale, 64).tolist()
    drawn = sum(sizes) * 2 // 3
    counts = apportion(sizes, drawn)
    assert sum(counts) == drawn
    latest = max(Fraction(2 * count - 1, size) for count, size in zip(counts, sizes))
    assert latest <= min(Fraction(2 * count + 1, size) for count, size in zip(counts, sizes))
