"""Schedule programs are valid, contain each action once, and match the memory use and bubbles of their papers."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.patterns.schedules import programs

from weft.errors import ConfigError, UnknownName
from weft.patterns.model_parallel.planning.schedule.channels import in_flight, validate
from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import (
    SCHEDULES,
    Program,
    Schedule,
    find,
    names,
    place,
    program,
)
from weft.patterns.model_parallel.planning.schedule.simulate import simulate


def test_the_manual_lists_every_schedule() -> None:
    page = (Path(__file__).parents[4] / "docs" / "pipeline.md").read_text()
    table = page.partition("| `-o schedule=` |")[2].partition("\n\n")[0]
    assert sorted(re.findall(r"^\| `(.+?)` \|", table, re.MULTILINE)) == sorted(names())


@pytest.mark.full
@pytest.mark.parametrize("schedule", SCHEDULES, ids=lambda s: s.name)
def test_every_program_runs(schedule: Schedule) -> None:
    for ranks in (1, 2, 3, 4, 5, 8, 11):
        for microbatches in (*range(1, 10), 12, 13, 17, 24, 31):
            for v in filter(schedule.takes, (1, 2, 3)):
                validate(program(schedule, ranks, microbatches, v))


@few_examples
@given(programs())
def test_the_backward_is_split_only_where_the_table_says_so(lists: Program) -> None:
    kinds = {action.kind for row in lists.actions for action in row}
    assert kinds <= ({"F", "B", "I", "W"} if find(lists.schedule).splits_backward else {"F", "B"})


@pytest.mark.parametrize(("ranks", "rounds"), [(1, 2), (2, 5), (3, 3), (8, 2)])
def test_bubbles_are_those_of_the_papers(ranks: int, rounds: int) -> None:
    """The bubble is the step time minus the compute time, in seconds. A rank's F, I and W take 1 s each."""
    expected = {
        "gpipe": lambda v: 3 * (ranks - 1),
        "1f1b": lambda v: 3 * (ranks - 1),
        "interleaved-1f1b": lambda v: 3 * (ranks - 1) / v,
        "looped-bfs": lambda v: 3 * (ranks - 1) / v,
        "interleaved-zb": lambda v: (ranks - 1) / v,
        "zbv": lambda v: (ranks - 1) / v,
        "dualpipe-v": lambda v: (ranks - 1) / v,
    }
    microbatches = rounds * ranks
    for schedule in SCHEDULES:
        for v in filter(schedule.takes, (1, 2, 3)):
            one = Cost(forward_s=1 / v, input_gradient_s=1 / v, weight_gradient_s=1 / v)
            step_s = simulate(program(schedule, ranks, microbatches, v), [[one] * (ranks * v)]).step_s
            assert step_s - 3 * microbatches == pytest.approx(expected[schedule.name](v)), (schedule.name, v)


@few_examples
@given(st.integers(1, 8), st.integers(1, 30))
def test_in_flight_microbatches_per_stage(ranks: int, microbatches: int) -> None:
    assert in_flight(program("gpipe", ranks, microbatches)) == (microbatches,) * ranks
    assert in_flight(program("1f1b", ranks, microbatches)) == tuple(
        min(ranks - rank, microbatches) for rank in range(ranks)
    )
    for name in ("zbv", "dualpipe-v"):
        held = in_flight(program(name, ranks, microbatches))
        by_rank = [held[rank] + held[2 * ranks - 1 - rank] for rank in range(ranks)]
        assert max(by_rank) <= 2 * ranks + 1, "halves of stages: about as many whole ones as 1f1b's first rank"


def test_placement() -> None:
    assert place("looped", 3, 2) == (0, 1, 2, 0, 1, 2)
    assert place("v", 3, 2) == (0, 1, 2, 2, 1, 0)
    assert program("zbv", 3, 6).placement == (0, 1, 2, 2, 1, 0)


def test_a_program_reads_as_in_the_paper() -> None:
    rows = [" ".join(map(str, row)) for row in program("1f1b", 3, 4).actions]
    assert rows == [
        "0F0 0F1 0F2 0B0 0F3 0B1 0B2 0B3",
        "1F0 1F1 1B0 1F2 1B1 1F3 1B2 1B3",
        "2F0 2B0 2F1 2B1 2F2 2B2 2F3 2B3",
    ]


def test_names_are_ours_or_those_of_torch() -> None:
    assert len(set(names())) == len(SCHEDULES) == 7
    assert [find(s.torch_name) for s in SCHEDULES] == [find(s.name.upper()) for s in SCHEDULES] == list(SCHEDULES)
    with pytest.raises(UnknownName, match="Unknown schedule 'zvb'.*Did you mean 'zbv'"):
        find("zvb")


def test_minimum_microbatches_that_fill_each_schedule() -> None:
    assert {s.name: max(4, s.round_up(4, 1)) for s in SCHEDULES} == {
        "1f1b": 4,
        "gpipe": 4,
        "interleaved-1f1b": 4,
        "looped-bfs": 4,
        "interleaved-zb": 4,
        "zbv": 7,
        "dualpipe-v": 8,
    }


def test_invalid_stage_and_microbatch_counts_are_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match="zbv needs 2 stages per rank, not 3. Change the number of stages, or choose interl.* or interleaved-zb",
    ):
        program("zbv", 2, 4, 3)
    with pytest.raises(ConfigError, match="1f1b needs 1 stage per rank, not 2"):
        program("1f1b", 2, 4, 2)
    with pytest.raises(ConfigError, match="looped-bfs needs 2 or more stages per rank, not 1"):
        program("looped-bfs", 2, 4, 1)
    with pytest.raises(ConfigError, match="microbatches=0 is invalid"):
        program("gpipe", 2, 0)
    with pytest.raises(ConfigError, match="Placement v needs 2 stages"):
        place("v", 2, 3)
