"""Which operations are skipped, because they assign a tensor to itself."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from weft.engine.model.self_assignments import skip_self_assignments

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("statement", "is_write"),
    [
        ("p.set_(p)", False),
        ("p.set_(p.data)", False),
        ("p.copy_(p)", False),
        ("p.copy_(p.detach(), non_blocking=True)", False),
        ("p[...] = p", False),
        ("p[1:, 0] = p[1:, 0]", False),
        ("p.data = p.data", False),
        ("p.detach_()", False),
        ("p.set_(p.t())", True),
        ("p.set_(p.clone())", True),
        ("p.copy_(p.clone())", True),
        ("p[0] = p[1]", True),
        ("p[[1, 0]] = p.clone()", True),
        ("p[0] = 1", True),
        ("p.clamp_(-9, 9)", True),
        ("p.mul_(1)", True),
    ],
)
def test_only_the_operands_decide(statement: str, is_write: bool) -> None:
    skip_self_assignments()
    p = nn.Parameter(torch.ones(2, 2))
    with torch.no_grad():
        exec(statement)
    assert bool(p._version) == is_write


def test_autograd_still_sees_an_assignment() -> None:
    skip_self_assignments()
    p = nn.Parameter(torch.ones(2))
    with pytest.raises(RuntimeError, match="leaf Variable"):
        p.copy_(p)
