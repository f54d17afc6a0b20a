"""Two optimizers for one model: Muon for the weight matrices and AdamW for the other parameters.

    weft run examples/two_optimizers.py --workers 2

A task may return several optimizers, each with its own parameters. Weft steps them in order and saves their state.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import weft


class Distances(weft.Task):
    """A small regression task that predicts the norm of a vector."""

    defaults = weft.Defaults(batch=64, epochs=20)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 32), nn.Tanh(), nn.Linear(32, 1))

    def data(self) -> tuple[list[tuple[Tensor, Tensor]], list[tuple[Tensor, Tensor]]]:
        x = torch.randn(2000, 6)
        pairs = list(zip(x, x.norm(dim=1, keepdim=True)))
        return pairs[:1600], pairs[1600:]

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x), y)

    def optimizer(self, params: Iterable[nn.Parameter]) -> list[torch.optim.Optimizer]:
        params = list(params)
        matrices, rest = [p for p in params if p.ndim == 2], [p for p in params if p.ndim != 2]
        return [torch.optim.Muon(matrices, lr=0.01), torch.optim.AdamW(rest, lr=1e-2)]
