"""Gradient tracking, for peers with heterogeneous data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from weft.comm.link import SoloLink
from weft.engine.gradients.collected_gradients import dense
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.engine.update import Dense, Update


class TrackedGradient:
    """A peer's estimate of the mean gradient over all peers.

    At every step, each peer adds the change in its local gradient to its estimate and mixes the estimate with its
    neighbors. The average of the estimates therefore always equals the average of the local gradients.
    """

    def __init__(self, params: Mapping[str, nn.Parameter]) -> None:
        self.mean = FlatBuffers(params, SoloLink())
        self.own = FlatBuffers(params, SoloLink())

    @torch.no_grad()
    def follow(self, update: Update) -> Update:
        """Update the estimate with the local gradient, and return the estimate. Missing gradients count as zero."""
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
        self.mean.load_views(state["mean"])
        self.own.load_views(state["own"])
