"""Hypothesis strategies and costs for pipeline schedules."""

from __future__ import annotations

from hypothesis import strategies as st

from weft.patterns.model_parallel.planning.schedule.costs import Cost
from weft.patterns.model_parallel.planning.schedule.schedules import (
    SCHEDULES,
    Program,
    Schedule,
    program,
)


def programs() -> st.SearchStrategy[Program]:
    def of(schedule: Schedule) -> st.SearchStrategy[Program]:
        most = schedule.most_stages or 3
        return st.builds(
            program, st.just(schedule), st.integers(1, 5), st.integers(1, 12), st.integers(schedule.least_stages, most)
        )

    return st.sampled_from(SCHEDULES).flatmap(of)


def in_equal_chunks(stages: list[Cost], chunks: int) -> list[list[Cost]]:
    return [[cost.part(1 / chunks) for cost in stages]] * chunks
