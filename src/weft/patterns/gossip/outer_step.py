"""Decentralized DiLoCo: an outer optimizer step after each mixing round, for peers that mix rarely."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.optimizers.outer_optimizer import Outer


class OuterStep:
    """The outer optimizer of a peer, which treats the model's change over one mixing round as a gradient.

    Args:
        previous: The parameters after the previous round, from which SGD takes its step.
        mixed: The parameters after this round's mixing. ``step`` overwrites them with the result.
    """

    def __init__(
        self, outer: Outer, names: Sequence[str], previous: Mapping[str, Tensor], mixed: Mapping[str, Tensor]
    ) -> None:
        self.names = names
        self.mixed = [mixed[name] for name in names]
        self.params = [nn.Parameter(previous[name]) for name in names]
        self.optimizer = torch.optim.SGD(self.params, lr=outer.lr, momentum=outer.momentum, nesterov=outer.nesterov)

    @torch.no_grad()
    def step(self) -> None:
        for param, mixed in zip(self.params, self.mixed, strict=True):
            param.grad = param.detach() - mixed
        self.optimizer.step()
        torch._foreach_copy_(self.mixed, [param.detach() for param in self.params])

    def state(self) -> dict[str, Any]:
        buffers = (self.optimizer.state[param].get("momentum_buffer") for param in self.params)
        return {name: momentum for name, momentum in zip(self.names, buffers, strict=True) if momentum is not None}

    def load(self, state: Mapping[str, Any]) -> None:
        for name, param in zip(self.names, self.params, strict=True):
            if name in state:
                self.optimizer.state[param]["momentum_buffer"] = state[name].to(param).clone()
