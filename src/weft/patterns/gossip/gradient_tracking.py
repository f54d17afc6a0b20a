"""Each peer's estimate of the mean gradient of all peers, for those whose data differ."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from weft.comm.link import SoloLink
from weft.patterns.training.collected_gradients import dense
from weft.patterns.training.flat_buffers import FlatBuffers
from weft.patterns.update import Dense, Update


class TrackedGradient:
    """``mean``: what peers mix. By how much a peer's own gradient has changed since the last step is added to it: so its mean over peers is always that of their gradients."""

    def __init__(self, params: Mapping[str, nn.Parameter]) -> None:
        self.mean, self.own = FlatBuffers(params, SoloLink()), FlatBuffers(params, SoloLink())

    @torch.no_grad()
    def follow(self, update: Update) -> Update:
        """The estimate, in place of the peer's own gradient. A parameter that its examples did not touch has a gradient of 0."""
        torch._foreach_sub_(self.mean.buffers, self.own.buffers)
        for name, view in self.own.views.items():
            entry = update.entries.get(name)
            if entry is None:
                view.zero_()
            else:
                view.copy_(dense(entry))
        torch._foreach_add_(self.mean.buffers, self.own.buffers)
        entries = {name: Dense(view) for name, view in self.mean.views.items()}
        return Update({**entries}, update.weight, update.version, update.sender)

    def state(self) -> dict[str, Any]:
        return {"mean": dict(self.mean.views), "own": dict(self.own.views)}

    def load(self, state: Mapping[str, Any]) -> None:
        for name, buffers in (("mean", self.mean), ("own", self.own)):
            for each, view in buffers.views.items():
                view.copy_(state[name][each])
