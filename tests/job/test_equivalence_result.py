"""The explanations of a failed equivalence check."""

import pytest
from msgspec.structs import replace
from tests.support.facts import facts_of

from weft.engine.facts import OptimizerFacts, PipelineFacts, ShardingFacts
from weft.job.equivalence_result import sharded_optimizer_cause

BLOCKS = ShardingFacts(block_bytes={"0": 64})
PIPELINE = PipelineFacts(items=[], uses={}, examples=1)
LAYOUTS = {
    "replicated": ({"sharding": ShardingFacts()}, False),
    "sharded by block": ({"sharding": BLOCKS}, True),
    "sharded as one unit": ({"sharding": ShardingFacts(is_small=True)}, True),
    "pipeline": ({"sharding": BLOCKS, "pipeline": PIPELINE}, False),
}


@pytest.mark.parametrize(("layout", "updates_shards"), LAYOUTS.values(), ids=LAYOUTS)
def test_the_optimizer_is_blamed_only_if_it_updates_shards(layout, updates_shards):
    facts = replace(facts_of(), optimizer=OptimizerFacts(name="Muon"), **layout)
    assert ("applying Muon to parameter shards" in sharded_optimizer_cause(facts)) == updates_shards
    assert sharded_optimizer_cause(replace(facts, optimizer=OptimizerFacts(is_elementwise=True))) == ""
