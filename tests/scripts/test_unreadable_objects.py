"""An object that raises an error when Weft inspects it is left out, and the others are still checked."""

import sys
import weakref

import torch

from weft.scripts.attached.script_state import SamplerState
from weft.scripts.ddp.recovery.calls import code_checksums, current_place, data_digest


def dead_proxy():
    return weakref.proxy(torch.nn.Identity())


def test_a_call_is_still_described(monkeypatch):
    assert data_digest([dead_proxy(), 1]) == data_digest([dead_proxy(), 1]) != data_digest([dead_proxy(), 2])
    for _ in [dead_proxy()]:
        assert current_place().may_repeat
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "gone", dead_proxy())
        assert "gone" not in code_checksums()


def test_the_other_attributes_of_a_sampler_are_tracked():
    loader = torch.utils.data.DataLoader(range(4))
    loader.sampler.graph = torch.eye(2).to_sparse()
    state = SamplerState(loader)
    loader.sampler.epoch = 1
    assert state.changes() == [((0, "sampler", "epoch"), 1)]
