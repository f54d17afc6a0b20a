"""When the workers may load their data during the checks."""

import pytest
from msgspec.structs import replace

from weft.driver.planning.early_checks import can_load_early
from weft.engine.facts import DataCost

GB = 10**9
COST = DataCost(device="cpu", seconds=20, cpu_s=20, nbytes=GB, needs_plan=False, cores=8, free_bytes=64 * GB)


@pytest.mark.parametrize(
    ("changes", "threads", "expected"),
    [
        ({}, 2, False),  # the workers' threads take all cores
        ({}, 1, True),
        ({"device": "cuda"}, 2, True),
        ({"cpu_s": 2}, 2, True),
        ({"seconds": 0.2, "cpu_s": 0.2}, 2, True),
        ({"nbytes": 8 * GB}, 1, False),
        ({"needs_plan": True}, 1, False),
    ],
)
def test_loading_must_leave_the_checks_their_cores_and_memory(changes, threads, expected):
    cost = replace(COST, cores=5, **changes)
    assert can_load_early(cost, workers=4, threads=threads) == expected
