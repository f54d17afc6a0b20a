"""Partitions of blocks into stages, compared with brute force."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from itertools import combinations, pairwise
from typing import Any

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.costs import Cost, total
from weft.patterns.model_parallel.planning.schedule.partition import partition
from weft.patterns.model_parallel.planning.schedule.schedules import place

NUMBERS = st.sampled_from([0.0, 1.0, 2.0, 3.0, 0.1, 7.5])
blocks_of = st.builds(
    Cost,
    forward_s=NUMBERS,
    input_gradient_s=NUMBERS,
    weight_gradient_s=st.sampled_from([0.5, 1.0]),
    output_bytes=st.sampled_from([1.0, 2.0, 5.0]),
    activation_bytes=st.sampled_from([0.0, 1.0, 4.0]),
    state_bytes=st.sampled_from([1.0, 2.0, 10.0]),
)


def even(n: int, **more: float) -> list[Cost]:
    return [Cost(forward_s=1, input_gradient_s=1, weight_gradient_s=1, **more)] * n


def all_cuts(blocks: Sequence[Cost], stages: int) -> list[list[range]]:
    ends = combinations(range(1, len(blocks)), stages - 1)
    return [[range(a, b) for a, b in pairwise((0, *inner, len(blocks)))] for inner in ends]


def measured(
    blocks: Sequence[Cost],
    cut: Sequence[range],
    ranks: Sequence[int],
    held: Sequence[int] = (),
    speeds: Sequence[float] = (),
) -> dict[str, Any]:
    stages = [total(blocks[k] for k in stage) for stage in cut]
    num_ranks = max(ranks) + 1
    by_rank = [[s for s in range(len(stages)) if ranks[s] == rank] for rank in range(num_ranks)]
    stage_s = [stage.seconds / (speeds[rank] if speeds else 1) for stage, rank in zip(stages, ranks, strict=True)]
    seconds = [sum(stage_s[s] for s in own) for own in by_rank]
    rounds = [max(stage_s[own[k]] for own in by_rank) for k in range(len(by_rank[0]))]
    is_v = len(ranks) == 2 * num_ranks and ranks[-1] == 0 and num_ranks > 1
    return {
        "pace": max(seconds) if is_v else sum(rounds),
        "rank": max(seconds),
        "stage": max(stage_s),
        "bytes": sum(2 * stages[s].output_bytes for s in range(len(stages) - 1) if ranks[s] != ranks[s + 1]),
        "memory": tuple(
            sum(stages[s].state_bytes + stages[s].exchange_bytes for s in own)
            + max(
                sum((held[s] if held else 1) * stages[s].activation_bytes for s in own),
                sum(stages[s].step_bytes for s in own),
            )
            + max(stages[s].scratch_bytes for s in own)
            for own in by_rank
        ),
    }


def partitioned(blocks: Sequence[Cost], ranks: Sequence[int], **options: Any) -> dict[str, Any]:
    """Return the stages that Weft chooses, with their independently measured costs."""
    stages = partition(blocks, ranks, **options)
    assert [k for stage in stages for k in stage] == list(range(len(blocks)))
    assert all(stages)
    return measured(blocks, stages, ranks, options.get("in_flight", ()), options.get("speeds", ())) | {"stages": stages}


@few_examples
@given(st.lists(blocks_of, min_size=1, max_size=9), st.data())
def test_one_stage_per_rank_minimizes_time_then_bytes_then_memory(blocks: list[Cost], data: st.DataObject) -> None:
    stages = data.draw(st.integers(1, len(blocks)))
    held = data.draw(st.lists(st.integers(1, 4), min_size=stages, max_size=stages))
    found = partitioned(blocks, range(stages), in_flight=held)
    ways = [measured(blocks, cut, range(stages), held) for cut in all_cuts(blocks, stages)]
    best = min((round(w["rank"], 6), w["bytes"], max(w["memory"])) for w in ways)
    assert (round(found["rank"], 6), found["bytes"], max(found["memory"])) == pytest.approx(best)


@few_examples
@given(st.lists(blocks_of, min_size=2, max_size=8), st.data(), st.floats(5, 60))
def test_one_stage_per_rank_is_fastest_within_the_memory_limit(
    blocks: list[Cost], data: st.DataObject, allowed: float
) -> None:
    stages = data.draw(st.integers(1, len(blocks)))
    ways = [measured(blocks, cut, range(stages)) for cut in all_cuts(blocks, stages)]
    fit = [w for w in ways if max(w["memory"]) <= allowed]
    found = partitioned(blocks, range(stages), memory_bytes=[allowed] * stages)
    if not fit:
        assert max(found["memory"]) == min(max(w["memory"]) for w in ways)
        return
    assert found["rank"] == pytest.approx(min(w["rank"] for w in fit))
    assert max(found["memory"]) <= allowed


@pytest.mark.full
@settings(max_examples=60)
@given(
    st.lists(blocks_of, min_size=6, max_size=10),
    st.sampled_from([("looped", 2, 2), ("looped", 3, 2), ("looped", 2, 3), ("v", 2, 2), ("v", 3, 2), ("v", 1, 2)]),
)
def test_several_stages_per_rank_are_optimal_for_many_microbatches(
    blocks: list[Cost], shape: tuple[Any, int, int]
) -> None:
    ranks = place(*shape)
    found = partitioned(blocks, ranks, microbatches=10**6)
    ways = [measured(blocks, cut, ranks) for cut in all_cuts(blocks, len(ranks))]
    assert found["pace"] == pytest.approx(min(w["pace"] for w in ways), rel=1e-5)
    few = partitioned(blocks, ranks, microbatches=1)
    for rated, m in ((found, 10**6), (few, 1)):
        step = [m * w["pace"] + (shape[1] - 1) * w["stage"] for w in ways]
        evenest = min((w["stage"], w["pace"]) for w in ways)
        ours = m * rated["pace"] + (shape[1] - 1) * rated["stage"]
        assert min(step) * (1 - 1e-9) <= ours <= (m * evenest[1] + (shape[1] - 1) * evenest[0]) * (1 + 1e-6)


@pytest.mark.full
@settings(max_examples=60)
@given(st.lists(blocks_of, min_size=4, max_size=8), st.sampled_from([("looped", 2, 2), ("v", 2, 2)]), st.floats(10, 60))
def test_several_stages_on_a_rank_within_memory(
    blocks: list[Cost], shape: tuple[Any, int, int], allowed: float
) -> None:
    """Moving stage boundaries does not always find the fastest partition that fits."""
    ranks = place(*shape)
    fit = [w for cut in all_cuts(blocks, 4) if max((w := measured(blocks, cut, ranks))["memory"]) <= allowed]
    found = partitioned(blocks, ranks, memory_bytes=[allowed] * 2)
    if max(found["memory"]) > allowed:
        event("missed" if fit else "nothing fits")
        return
    assert found["pace"] >= min(w["pace"] for w in fit) * (1 - 1e-9)
    if max(partitioned(blocks, ranks)["memory"]) <= allowed:
        assert found == partitioned(blocks, ranks)


def test_partition_balances_a_head_that_costs_three_blocks() -> None:
    head = Cost(forward_s=3, input_gradient_s=3, weight_gradient_s=3)
    embedding = Cost(forward_s=0.1, input_gradient_s=0, weight_gradient_s=0.1)
    found = partitioned([embedding, *even(12), head], range(4))
    assert [len(stage) for stage in found["stages"]] == [4, 4, 4, 2]
    assert found["rank"] == pytest.approx(12)
    on_v = partitioned([embedding, *even(12), head], place("v", 2, 2))
    assert on_v["rank"] == pytest.approx(24)
    assert on_v["stage"] == pytest.approx(12), "even stages, where that costs no pace"


def test_a_v_sends_nothing_where_it_turns() -> None:
    found = partitioned(even(8, output_bytes=5), place("v", 2, 2))
    assert found["bytes"] == 2 * 2 * 5
    assert partitioned(even(8, output_bytes=5), place("looped", 2, 2))["bytes"] == 3 * 2 * 5


def test_boundaries_prefer_small_activations() -> None:
    wide, narrow = even(1, output_bytes=9)[0], even(1, output_bytes=1)[0]
    found = partitioned([wide, narrow, wide, wide, wide], range(2))
    assert [len(stage) for stage in found["stages"]] == [2, 3]
    assert found["bytes"] == 2


def test_invalid_partition_requests_are_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match=r"3 parts .* cannot fill 4 stages. Use at most 3 ranks, or more and smaller blocks",
    ):
        partitioned(even(3), range(4))
    with pytest.raises(
        ConfigError,
        match=r"7 parts .* cannot fill 12 stages \(3 on each of 4 ranks\). Use at most 2 ranks, or at most 1 stage per rank, or more",
    ):
        partitioned(even(7), place("looped", 4, 3))
    with pytest.raises(ConfigError, match="Every block costs 0 seconds"):
        partitioned([Cost(forward_s=0, input_gradient_s=0, weight_gradient_s=0)] * 4, range(2))
    with pytest.raises(ConfigError, match="neither looped .* nor a V"):
        partitioned(even(8), [0, 0, 1, 1])
    with pytest.raises(ConfigError, match="neither looped"):
        partitioned(even(8), range(0))
    with pytest.raises(ConfigError, match=r"in_flight needs one value per stage \(2\), but its length is 1"):
        partitioned(even(8), range(2), in_flight=[3])


def test_memory_limit_takes_priority_over_communication() -> None:
    """The middle block takes no time, so only its memory restricts which stage can hold it."""
    one, light = {"input_gradient_s": 0, "weight_gradient_s": 0}, {"forward_s": 0, "input_gradient_s": 0}
    blocks = [
        Cost(forward_s=1, state_bytes=5, output_bytes=9, **one),
        Cost(weight_gradient_s=0, state_bytes=5, output_bytes=1, **light),
        Cost(forward_s=1, state_bytes=1, **one),
    ]
    assert partitioned(blocks, range(2))["stages"] == (range(2), range(2, 3))
    assert partitioned(blocks, range(2), memory_bytes=[8, 8])["stages"] == (range(1), range(1, 3))


@pytest.mark.parametrize("shape", [("looped", 2, 2), ("v", 2, 2)])
def test_boundaries_move_until_the_stages_fit_in_memory(shape: tuple[Any, int, int]) -> None:
    """The embedding's state makes rank 0 use more memory, so it gives up exactly one block."""
    blocks = [*even(1, state_bytes=4), *even(7, state_bytes=1)]
    ranks = place(*shape)
    assert max(partitioned(blocks, ranks)["memory"]) == 7
    found = partitioned(blocks, ranks, memory_bytes=[6, 6])
    assert found["memory"] == (6, 5)
    fit = [w for cut in all_cuts(blocks, 4) if max((w := measured(blocks, cut, ranks))["memory"]) <= 6]
    assert found["pace"] == min(w["pace"] for w in fit)


# -- unequal ranks

SHAPES = [("looped", 2, 1), ("looped", 4, 1), ("looped", 2, 2), ("looped", 3, 2), ("v", 2, 2), ("v", 3, 2)]


def random_case(seed: int, ranks: Sequence[int]) -> tuple[list[Cost], list[float], list[int]]:
    """Return blocks, the speed of each rank, and the micro-batches that each stage holds."""
    rng = random.Random(seed)
    sizes = ("output_bytes", "activation_bytes", "state_bytes", "exchange_bytes", "step_bytes", "scratch_bytes")
    blocks = [
        Cost(
            forward_s=rng.uniform(0.1, 3),
            input_gradient_s=0,
            weight_gradient_s=0,
            **{name: rng.randint(1, 6) for name in sizes},
        )
        for _ in range(rng.randint(len(ranks), 10))
    ]
    return blocks, [rng.uniform(0.2, 3) for _ in set(ranks)], [rng.randint(1, 3) for _ in ranks]


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_unequal_speeds_get_the_best_pace(shape: tuple[Any, int, int]) -> None:
    ranks = place(*shape)
    for seed in range(25):
        blocks, speeds, _ = random_case(seed, ranks)
        found = partitioned(blocks, ranks, speeds=speeds, microbatches=10**7)
        best = min(measured(blocks, cut, ranks, speeds=speeds)["pace"] for cut in all_cuts(blocks, len(ranks)))
        assert found["pace"] == pytest.approx(best, rel=1e-5), seed


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_unequal_limits_are_met_or_approached(shape: tuple[Any, int, int]) -> None:
    """The search is exact for one stage per rank. Otherwise, it may end a little above the lowest load."""
    ranks = place(*shape)
    excesses = []
    for seed in range(25):
        blocks, speeds, held = random_case(seed, ranks)
        ways = [measured(blocks, cut, ranks, held, speeds) for cut in all_cuts(blocks, len(ranks))]
        rng = random.Random(seed)
        limits = [rng.uniform(0.8, 1.5) * nbytes for nbytes in rng.choice(ways)["memory"]]
        found = partitioned(blocks, ranks, speeds=speeds, in_flight=held, memory_bytes=limits)
        for way in (found, *ways):
            way["load"] = max(1, *(nbytes / limit for nbytes, limit in zip(way["memory"], limits, strict=True)))
        load, pace = min((way["load"], way["pace"]) for way in ways)
        excesses.append(found["load"] / load - 1)
        if shape[2] == 1 and load == 1:
            assert found["pace"] == pytest.approx(pace), seed
    assert sum(excess > 1e-9 for excess in excesses) <= (0 if shape[2] == 1 else 2)


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_equal_speeds_and_ample_limits_change_nothing(shape: tuple[Any, int, int]) -> None:
    ranks = place(*shape)
    blocks = even(11, output_bytes=1, state_bytes=1)
    limits = [1e3, math.inf, 1e6, 1e4][: shape[1]]
    assert partition(blocks, ranks, speeds=[0.7] * shape[1], memory_bytes=limits) == partition(blocks, ranks)
