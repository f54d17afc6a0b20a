"""Every worker has one mesh coordinate, and belongs to one group on each axis."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.few_examples import few_examples

from weft.errors import ConfigError
from weft.patterns.model_parallel.layout import AXES, MeshLayout

degrees = st.integers(1, 3)
layouts = st.builds(MeshLayout, degrees, degrees, degrees, degrees, st.sampled_from(["data", "pipeline"]))


@few_examples
@given(layouts)
def test_coordinates_follow_row_major_rank_order(layout: MeshLayout) -> None:
    places = [layout.place(rank) for rank in range(layout.world)]
    order = AXES if layout.outermost == "data" else ("pipeline", "data", "sharded", "tensor")
    expected = product(*(range(getattr(layout, axis)) for axis in order))
    assert [tuple(place[axis] for axis in order) for place in places] == list(expected)


@few_examples
@given(layouts)
def test_each_axis_partitions_the_workers(layout: MeshLayout) -> None:
    for axis in AXES:
        groups = layout.groups(axis)
        assert sorted(rank for ranks in groups for rank in ranks) == list(range(layout.world))
        for ranks in groups:
            assert [layout.place(rank)[axis] for rank in ranks] == list(range(getattr(layout, axis)))
            assert len({tuple(v for a, v in layout.place(r).items() if a != axis) for r in ranks}) == 1


@few_examples
@given(layouts)
def test_each_local_batch_is_read_by_equally_many_workers(layout: MeshLayout) -> None:
    drawn = [layout.local_batch_of(rank) for rank in range(layout.world)]
    assert {drawn.count(share) for share in range(layout.shares)} == {layout.pipeline * layout.tensor}


def test_tensor_parallel_ranks_are_adjacent() -> None:
    layout = MeshLayout(data=2, tensor=2)
    assert layout.groups("tensor") == [(0, 1), (2, 3)]
    assert layout.groups("data") == [(0, 2), (1, 3)]


def test_an_outermost_pipeline_gives_each_stage_adjacent_ranks() -> None:
    layout = MeshLayout(data=2, pipeline=3, outermost="pipeline")
    assert layout.groups("data") == [(0, 1), (2, 3), (4, 5)]
    assert layout.groups("pipeline") == [(0, 2, 4), (1, 3, 5)]
    assert str(layout) == "pipeline=3 x data=2"


@few_examples
@given(layouts, st.integers(1, 8))
def test_the_innermost_axis_stays_inside_hosts_that_it_divides(layout: MeshLayout, times: int) -> None:
    size = times * layout.tensor
    hosts = [range(k, k + size) for k in range(0, layout.world, size)]
    assert layout.crossing("tensor", hosts) == []


def test_groups_that_span_hosts_are_found() -> None:
    layout = MeshLayout(data=3, tensor=2)
    assert layout.crossing("tensor", [(0, 1, 2), (3, 4, 5)]) == [(2, 3)]
    assert layout.crossing("data", [(0, 1, 2), (3, 4, 5)]) == [(0, 2, 4), (1, 3, 5)]
    assert layout.crossing("tensor", [range(6)]) == layout.crossing("tensor", []) == []


def test_a_world_size_that_does_not_match_the_mesh_is_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match=r"\(pipeline=2 x tensor=2\) needs 4 workers, but the run has 7",
    ):
        MeshLayout(pipeline=2, tensor=2).check(7)
