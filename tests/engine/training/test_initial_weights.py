"""Workers start from rank 0's model, which is sent only if they have built another one."""

import copy
from types import SimpleNamespace

import pytest
import torch
from tests.support.comm.links import inproc
from torch import nn

from weft.engine.state.model_state import ModelState

pytestmark = pytest.mark.full


@pytest.mark.parametrize(("changed", "sends_weights"), [("", False), ("1.running_mean", False), ("0.weight", True)])
def test_only_weights_that_differ_are_sent(changed, sends_weights):
    original = nn.Sequential(nn.Linear(600, 600), nn.BatchNorm1d(600))
    models = [copy.deepcopy(original) for _ in range(3)]
    if changed:
        models[2].state_dict()[changed].view(-1)[-7] += 1e-6

    def start(link):
        ModelState(SimpleNamespace(model=models[link.rank], link=link), {}).broadcast()
        return link.traffic.bytes_sent

    sent = sum(outcome.get() for outcome in inproc()(3)(start))
    assert (sent > original[0].weight.nbytes) == sends_weights
    for model in models:
        torch.testing.assert_close(model.state_dict(), original.state_dict(), rtol=0, atol=0)
