"""An optimizer step without torch's wrappers equals the regular step."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, unwrapped_step


def stepped(kind: Any, plain: bool) -> list[torch.Tensor]:
    torch.manual_seed(0)
    params = [nn.Parameter(torch.randn(5, 3)), nn.Parameter(torch.randn(4))]
    optimizer = kind(params, lr=0.1)
    step = unwrapped_step(optimizer) if plain else optimizer.step
    for _ in range(4):
        for p in params:
            p.grad = torch.randn_like(p)
        with torch.no_grad():
            step()
    return [p.detach() for p in params]


@pytest.mark.parametrize("kind", ELEMENTWISE)
def test_unwrapped_step_is_bit_exact(kind: Any) -> None:
    assert all(map(torch.equal, stepped(kind, plain=True), stepped(kind, plain=False)))


def test_hooks_are_called() -> None:
    params, seen = [nn.Parameter(torch.ones(2))], list[str]()
    optimizer = torch.optim.SGD(params, lr=0.1)
    assert unwrapped_step(optimizer) != optimizer.step
    optimizer.register_step_post_hook(lambda *_: seen.append("after"))
    unwrapped_step(optimizer)()
    assert seen == ["after"]


def test_an_overridden_step_is_called() -> None:
    class Own(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            raise NotImplementedError

    with pytest.raises(NotImplementedError):
        unwrapped_step(Own([nn.Parameter(torch.ones(2))], lr=0.1))()
