"""The setting that changes after a lack of memory."""

from dataclasses import replace

import pytest

from weft.driver.planning.fitting.policy import MemoryPlan, Settings, growth_per_step, next_change

SETTINGS = Settings(local_batch=32, eval_batch=128)
ROOMY = MemoryPlan(state={"parameters": 1}, activations=1, free=100)
LARGE_BATCH = MemoryPlan(state={"parameters": 40}, activations=300, free=100)
LARGE_STATE = MemoryPlan(state={"parameters": 200}, activations=1, free=100)
RECOMPUTE = {"recompute": True}
SHARDED = {"pattern": "sharded"}

#: The phase, the plan, the settings that differ from SETTINGS, further arguments, and the expected values.
CASES = [
    ("data", ROOMY, {}, {}, None),
    ("validation", ROOMY, {}, {}, {"eval_batch": 32}),
    ("validation", ROOMY, {"eval_batch": 3}, {}, {"eval_batch": 1}),
    ("validation", LARGE_BATCH, {"eval_batch": 1}, {}, None),
    ("validation", ROOMY, {"unavailable": ["eval_batch"]}, {}, None),
    # The plan sizes the micro-batches if it foresees the shortage. Otherwise they shrink ever faster.
    ("passes", LARGE_BATCH, {}, {}, {"accumulate": 8}),
    ("passes", MemoryPlan(activations=2 << 30, free=2 << 30, is_cpu=True), {}, {}, {"accumulate": 16}),
    ("passes", ROOMY, {}, {}, {"accumulate": 2}),
    ("passes", ROOMY, {"microbatches": 2}, {"repeats": 1}, {"accumulate": 8}),
    ("passes", ROOMY, {"microbatches": 8}, {"repeats": 2}, {"accumulate": 32}),
    ("passes", ROOMY, {"divider": "microbatches", "stages": 4}, {}, {"microbatches": 8}),
    ("passes", ROOMY, {"divider": "micro_tokens", "micro_tokens": 900}, {}, {"micro_tokens": 450}),
    ("passes", ROOMY, {"microbatches": 32}, {}, RECOMPUTE),
    ("passes", ROOMY, {"unavailable": ["divide"]}, {}, RECOMPUTE),
    ("passes", LARGE_BATCH, {"local_batch": 4}, {}, {"accumulate": 4}),
    # Sharding is worthwhile only for a large state.
    ("passes", ROOMY, {"unavailable": ["divide", "recompute"]}, {}, None),
    ("passes", LARGE_BATCH, {"unavailable": ["divide", "recompute"]}, {}, SHARDED),
    ("passes", LARGE_STATE, {}, {}, SHARDED),
    ("passes", LARGE_STATE, {"unavailable": ["shard"]}, {}, None),
    ("passes", LARGE_STATE, {}, {"has_trained": True}, {"accumulate": 2}),
    ("state", MemoryPlan(), {}, {}, SHARDED),
    ("state", LARGE_BATCH, {"unavailable": ["shard"]}, {}, None),
]


def test_the_cheapest_remedy_is_chosen():
    for case in CASES:
        phase, plan, settings, arguments, expected = case
        change = next_change(phase, plan, replace(SETTINGS, **settings), **arguments)
        assert (change and change.values) == expected, case


@pytest.mark.parametrize(
    ("held", "expected"),
    [
        ([110, 120, 140, 180], 10),
        ([100, 400, 420, 460], 10),  # the second step allocates more
        ([100, 120, 140, 160], 0),  # the longest batch so far
        ([100, 100, 100, 900], 0),
        ([1001, 1002, 1004, 1008], 0),
        ([110, 120], 0),
    ],
)
def test_only_steady_growth_counts(held, expected):
    assert growth_per_step(held) == expected
