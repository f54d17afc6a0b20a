"""The reference pass of a deferred model holds the values of one block at a time."""

from types import SimpleNamespace

import pytest
import torch
from tests.support.facts import make_facts
from tests.support.reference import Regression
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.deferred_init import DeferredInit
from weft.patterns.model_parallel.replica.unsplit_pass import block_by_block


def build():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(128, 128) for _ in range(4)))


@pytest.mark.full
@pytest.mark.parametrize("autocast", [False, True])
def test_each_block_is_freed_before_the_next_one_runs(autocast):
    with DeferredInit() as deferred:
        model = build()
    weights = []
    alive = []

    def count(block, args):
        weights.append(StorageWeakRef(block.weight.untyped_storage()))
        alive.append(sum(not weight.expired() for weight in weights))

    for block in model:
        block.register_forward_pre_hook(count)
    ctx = SimpleNamespace(task=Regression(), device=torch.device("cpu"), facts=make_facts())
    x = torch.ones(2, 128)
    with discarding_activations(), torch.autocast("cpu", enabled=autocast):
        with block_by_block(ctx, model, lambda _, tensor: deferred.values(tensor), 0, lambda: None):
            found = model(x)
        assert torch.equal(found, build()(x))
    assert alive == [1, 1, 1, 1]
    assert all(block.weight.is_meta for block in model)
