"""A watcher finds each kind of write, and does not change what the access does."""

import pytest
import torch
from torch import nn

from weft.engine.model.parameter_writes import WriteWatcher, undoing_writes


def perturb_and_restore(p):
    original = p.data
    p.data = original + 1
    p.data = original


@pytest.mark.parametrize(
    ("access", "expected"),
    [
        (lambda p: p.data.sum(), []),
        (lambda p: setattr(p, "data", p.data), []),
        (lambda p: p.clamp_(-9, 9), [("in place", False)]),
        (lambda p: p.data.clamp_(-9, 9), [("through p.data", False)]),
        (perturb_and_restore, [("p.data = ...", False)]),
        (lambda p: p.neg_(), [("in place", True)]),
        (lambda p: p.detach().mul_(2), [("in place", True)]),
        (lambda p: p.data[0].zero_(), [("through p.data", True)]),
        (lambda p: setattr(p, "data", p.data.flip(0)), [("p.data = ...", True)]),
    ],
)
def test_finds_writes_and_whether_they_change_values(access, expected):
    p = nn.Parameter(torch.arange(1.0, 9.0, dtype=torch.float64).view(4, 2))
    plain = p.detach().clone()
    watcher = WriteWatcher()
    watcher.begin({"w": p})
    with torch.no_grad():
        access(p)
    writes = watcher.end()
    access(plain)
    assert torch.equal(p, plain)
    found = [(write.describe(), write.has_changed()) for write in writes]
    assert found == [(f"writes to parameter 'w' ({how})", has_changed) for how, has_changed in expected]


def test_undoes_writes_and_assignments():
    p = nn.Parameter(torch.ones(3))
    address = p.data_ptr()
    with undoing_writes([p]), torch.no_grad():
        p.mul_(2)
        p.data = p + 1
        assert p.tolist() == [3, 3, 3]
    assert p.tolist() == [1, 1, 1]
    assert p.data_ptr() == address
