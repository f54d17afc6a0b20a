"""The explanations of a failed equivalence check."""

import pytest
from tests.support.facts import facts_of

import weft
from weft.engine.facts import OptimizerFacts
from weft.job.equivalence_result import CheckedRun, sharded_optimizer_cause

LAYOUTS = {
    "replicated": (weft.Sharded(replicas=2), False),
    "sharded": (weft.Sharded(), True),
    "tensor": (weft.Tensor(), True),
    "pipeline": (weft.Pipeline(), False),
}


@pytest.mark.parametrize(("pattern", "updates_shards"), LAYOUTS.values(), ids=LAYOUTS)
def test_the_optimizer_is_blamed_only_if_it_updates_shards(pattern, updates_shards):
    def cause(**optimizer):
        return sharded_optimizer_cause(CheckedRun(facts_of(optimizer=OptimizerFacts(**optimizer)), pattern.workload, 2))

    assert ("applying Muon to parameter shards" in cause(name="Muon")) == updates_shards
    assert cause(is_elementwise=True) == ""
