"""Schedules over time chunks are valid, visit the chunks forward and then backward, and meet their time bounds."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.patterns.schedules import in_equal_chunks

from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.channels import channel_order, in_flight, validate
from weft.patterns.model_parallel.planning.schedule.choose import rank_schedules
from weft.patterns.model_parallel.planning.schedule.costs import Cost, by_chunk
from weft.patterns.model_parallel.planning.schedule.lower_bound import sequential_s
from weft.patterns.model_parallel.planning.schedule.schedules import SCHEDULES, Action, program
from weft.patterns.model_parallel.planning.schedule.simulate import peak_activations, simulate

WHOLE = [schedule for schedule in SCHEDULES if not schedule.splits_backward]
ONE = Cost(forward_s=1.0, input_gradient_s=1.0, weight_gradient_s=1.0, output_bytes=8, activation_bytes=8)


@few_examples
@given(st.sampled_from(WHOLE), st.integers(1, 5), st.integers(1, 6), st.integers(1, 5), st.integers(1, 3))
def test_chunks_run_forward_then_in_reverse(schedule, ranks: int, microbatches: int, chunks: int, v: int) -> None:
    if not schedule.takes(v):
        v = schedule.least_stages
    lists = program(schedule, ranks, microbatches, v, chunks)
    validate(lists)
    for stage in range(lists.stages):
        for m in range(microbatches):
            mine = [a for row in lists.actions for a in row if a.stage == stage and a.microbatch // chunks == m]
            times = [(a.kind, a.microbatch % chunks) for a in mine]
            assert times == [*(("F", t) for t in range(chunks)), *(("B", t) for t in reversed(range(chunks)))]
    whole = program(schedule, ranks, microbatches, v)
    assert in_flight(lists) == tuple(chunks * held for held in in_flight(whole))
    assert {c: len(sent) for c, sent in channel_order(lists).items()} == {
        c: chunks * len(sent) for c, sent in channel_order(whole).items()
    }
    costs = [ONE] * lists.stages
    assert peak_activations(lists, in_equal_chunks(costs, lists.chunks)) == pytest.approx(
        peak_activations(whole, [costs])
    )


def test_a_chunk_scheduled_before_its_state_is_rejected() -> None:
    lists = program("1f1b", 2, 1, chunks=2)
    row = lists.actions[0]
    for at, says in (
        (0, "0F1 before 0F0, which produces the initial state"),
        (2, "0B0 before 0B1, which produces the gradient"),
    ):
        turned = [*row[:at], row[at + 1], row[at], *row[at + 2 :]]
        with pytest.raises(ConfigError, match=says):
            validate(replace(lists, actions=(tuple(turned), lists.actions[1])))
    assert row[0] == Action(0, "F", 0)


@pytest.mark.full
@few_examples
@given(st.integers(1, 6), st.integers(1, 6), st.integers(1, 6))
def test_step_time_matches_the_closed_form(ranks: int, microbatches: int, chunks: int) -> None:
    """Chunks act like extra microbatches: the bubble at each end is ranks - 1 chunks long."""
    for name in ("gpipe", "1f1b"):
        found = simulate(program(name, ranks, microbatches, chunks=chunks), in_equal_chunks([ONE] * ranks, chunks))
        pieces = microbatches * chunks
        at_least = 3 * (pieces + ranks - 1) / chunks
        assert found.step_s >= at_least - 1e-9
        if name == "gpipe" and microbatches == 1:
            assert found.step_s == pytest.approx(at_least)


@few_examples
@given(st.integers(1, 6), st.integers(1, 6), st.integers(1, 4))
def test_lower_bound_for_equal_chunks_and_blocks(blocks: int, chunks: int, microbatches: int) -> None:
    costs = by_chunk([ONE] * blocks, [[1 / chunks] * chunks] * blocks)
    assert sequential_s(costs, microbatches) == pytest.approx(3 * (microbatches * chunks + blocks - 1) / chunks)


@pytest.mark.full
@given(
    st.lists(st.tuples(st.floats(0, 3), st.floats(0, 3)), min_size=1, max_size=5),
    st.integers(1, 4),
    st.integers(1, 4),
    st.randoms(),
)
def test_no_program_is_quicker_than_the_bound(times, microbatches: int, chunks: int, rnd) -> None:
    blocks = [Cost(forward_s=f, input_gradient_s=b, weight_gradient_s=0.1) for f, b in times]
    shares = []
    for _ in blocks:
        parts = [rnd.uniform(0, 1) + 0.01 for _ in range(chunks)]
        shares.append([part / sum(parts) for part in parts])
    costs = by_chunk(blocks, shares)
    for name in ("gpipe", "1f1b"):
        found = simulate(program(name, len(blocks), microbatches, chunks=chunks), costs)
        assert found.step_s >= sequential_s(costs, microbatches) - 1e-9


def test_schedule_ranking_accounts_for_chunks() -> None:
    """With one micro-batch, four layers can overlap only through chunks.

    Schedules that split the backward pass are excluded.
    """
    whole = rank_schedules([ONE] * 4, 2, 1, schedules=["1f1b"])
    found = rank_schedules([ONE] * 4, 2, 1, shares=[[0.25] * 4] * 4)
    assert found[0].step_s < 0.7 * whole[0].step_s
    assert not any(one.schedule.splits_backward for one in found)
    with pytest.raises(ConfigError, match=r"costs per sequence chunk \(3\), but got 2"):
        simulate(program("1f1b", 2, 1, chunks=3), [[ONE] * 2] * 2)
