"""The choice of a pipeline schedule, and its explanation."""

from __future__ import annotations

import re

import pytest

from weft.cost import LinkSpeed
from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.choose import TIE, RankedSchedule, best, rank_schedules, why
from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import SCHEDULES
from weft.patterns.model_parallel.planning.schedule.simulate import FREE

BLOCK = Cost(
    forward_s=0.01,
    input_gradient_s=0.01,
    weight_gradient_s=0.01,
    output_bytes=1e6,
    activation_bytes=20e6,
    state_bytes=100e6,
)
BLOCKS = [BLOCK] * 24
SLOW = LinkSpeed(1e-3, 12.5e6)


def names(ranked: list[RankedSchedule]) -> set[str]:
    return {one.words for one in ranked}


def test_all_feasible_schedules_are_ranked_by_step_time() -> None:
    ranked = rank_schedules(BLOCKS, 4, 16)
    assert len(ranked) == 2 + 3 + 3 + 4 + 2 == len(names(ranked))
    assert {one.schedule for one in ranked} == set(SCHEDULES)
    assert [one.step_s for one in ranked] == sorted(one.step_s for one in ranked)
    ten = rank_schedules(BLOCKS[:10], 4, 16)
    assert names(ten) == {one.words for one in ranked if one.stages_per_rank <= 2}, (
        "10 blocks fill two stages on each of 4 ranks"
    )
    assert names(rank_schedules(BLOCKS, 4, 16, schedules=["ZBVZeroBubble", "1f1b"])) == {"zbv", "1f1b"}
    assert names(rank_schedules(BLOCKS, 4, 16, stages_per_rank=[1])) == {
        "1f1b",
        "gpipe",
        "interleaved-zb with 1 stage per rank",
    }


@pytest.mark.full
def test_fast_links_favor_zero_bubble_and_slow_links_favor_gpipe() -> None:
    quick, slow = best(rank_schedules(BLOCKS, 4, 12)), best(rank_schedules(BLOCKS, 4, 16, SLOW))
    assert quick.schedule.splits_backward
    assert quick.predicted.bubble < 0.05
    assert slow.words == "gpipe"
    assert slow.predicted.messages == 2 * 3 * 16


def test_schedules_over_the_memory_limit_rank_last_and_are_not_chosen() -> None:
    ranked = rank_schedules(BLOCKS, 4, 16, SLOW, memory_bytes=[1.2e9] * 4)
    fits = [one.fits for one in ranked]
    assert fits == sorted(fits, reverse=True)
    assert {True, False} == set(fits)
    assert all((max(one.memory.needed) <= 1.2e9) == one.fits for one in ranked)
    assert best(ranked).fits
    assert not next(one for one in ranked if one.words == "gpipe").fits, "6 blocks a rank, 16 microbatches: 2.5 GB"
    assert re.search(r"; gpipe would take .* s but needs [\d.]+ GB of memory \(limit 1.2 GB per worker\)$", why(ranked))
    too_small = rank_schedules(BLOCKS, 4, 16, memory_bytes=[7e8] * 4, schedules=["1f1b", "gpipe"])
    assert re.fullmatch(
        r"1f1b: closest to the limit, at 9\d\d MB of memory \(limit 700 MB per worker\)", why(too_small)
    )


def test_a_memory_limit_can_change_the_partition() -> None:
    """1f1b holds 4 microbatches on rank 0 and one on rank 3, which can take blocks from it."""
    free = rank_schedules(BLOCKS, 4, 16, schedules=["1f1b"])[0]
    tight = rank_schedules(BLOCKS, 4, 16, schedules=["1f1b"], memory_bytes=[1e9] * 4)[0]
    assert [len(stage) for stage in free.partition] == [6, 6, 6, 6]
    assert tight.fits
    assert len(tight.partition[0]) == 5
    assert tight.step_s > free.step_s


@pytest.mark.full
def test_ties_go_to_the_simpler_schedule() -> None:
    """On one rank all schedules take the same time."""
    ranked = rank_schedules(BLOCKS, 1, 16)
    assert len({round(one.step_s, 9) for one in ranked}) == 1
    assert best(ranked).words == "1f1b"
    ranked = rank_schedules(BLOCKS, 4, 64)
    taken = best(ranked)
    assert taken.step_s <= ranked[0].step_s * (1 + TIE)
    assert all(one.simplicity > taken.simplicity for one in ranked if one.step_s < taken.step_s)
    assert any(one.step_s < taken.step_s for one in ranked), "the case is there"
    assert "is less than 5 % faster and more complex" in why(ranked)


def test_explanation_text() -> None:
    assert why(rank_schedules(BLOCKS, 4, 16, schedules=["1f1b"])) == "1f1b: step 3.42 s, bubble 16 %"
    assert (
        why(rank_schedules(BLOCKS, 4, 16, schedules=["1f1b", "looped-bfs", "zbv"], stages_per_rank=[1, 2]))
        == "zbv: step 2.97 s, bubble 3 %; looped-bfs with 2 stages per rank 3.15 s, bubble 8.6 %, 1.2x the messages; "
        "1f1b 3.42 s, bubble 16 %, 0.5x the messages"
    )
    assert why(rank_schedules(BLOCKS, 4, 16, SLOW, schedules=["1f1b", "gpipe"])).startswith("gpipe: step ")


@pytest.mark.full
def test_all_schedules_tie_on_one_core() -> None:
    """Four ranks share one core, which stays busy under any schedule."""
    ranked = rank_schedules(BLOCKS, 4, 16, FREE, cores=1)
    assert {round(one.step_s, 6) for one in ranked} == {round(24 * 16 * 0.03, 6)}
    assert best(ranked).words == "1f1b"


@pytest.mark.full
def test_per_action_overhead_favors_one_stage_per_rank() -> None:
    taken = best(rank_schedules(BLOCKS, 4, 16, action_s=0.02))
    assert taken.stages_per_rank == 1


def test_the_first_stage_computes_no_input_gradient() -> None:
    """Its backward pass is not split, and runs in the slot of the weight gradient."""
    block = Cost(forward_s=1.0, input_gradient_s=1.0, weight_gradient_s=1.0, split_s=0.5)
    (zb,) = rank_schedules([block] * 4, 2, 8, schedules=["interleaved-zb"], stages_per_rank=[1])
    assert zb.predicted.busy_s == (8 * 2 * 3.0, 8 * 2 * 3.5)
    spans = [span for span in zb.predicted.timeline[0] if span.action.kind == "I"]
    assert len(spans) == 8
    assert all(span.end_s == span.start_s for span in spans)


def test_impossible_requests_are_rejected() -> None:
    with pytest.raises(ConfigError, match="3 parts .* cannot fill 4 stages. Use at most 3 ranks"):
        rank_schedules(BLOCKS[:3], 4, 16)
    with pytest.raises(
        ConfigError, match=r"7 parts .* cannot fill 8 stages \(2 on each of 4 ranks\). Use at most 3 ranks"
    ):
        rank_schedules(BLOCKS[:7], 4, 16, schedules=["zbv"])
    with pytest.raises(ConfigError, match="zbv needs 2 stages per rank, but stages_per_rank=.3. was requested"):
        rank_schedules(BLOCKS, 4, 16, schedules=["zbv"], stages_per_rank=[3])
    with pytest.raises(ConfigError, match="Unknown schedule 'pipedream'"):
        rank_schedules(BLOCKS, 4, 16, schedules=["pipedream"])
