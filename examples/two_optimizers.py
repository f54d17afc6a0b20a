"""Two optimizers for one model: Muon for the weight matrices and AdamW for the other parameters.

    weft run examples/two_optimizers.py --workers 2

A task must return a single optimizer. The wrapper below exposes the parameter groups and state of several optimizers as
its own, and restores them when a run resumes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import weft


class Together(torch.optim.Optimizer):
    """A wrapper that steps several optimizers, each with its own parameters."""

    def __init__(self, *parts: torch.optim.Optimizer) -> None:
        self.parts = parts
        super().__init__([group for part in parts for group in part.param_groups], {})
        self._share()

    def _share(self) -> None:
        """Share the parameter groups with the wrapped optimizers, so that learning rate changes reach them."""
        groups = iter(self.param_groups)
        for part in self.parts:
            part.param_groups = [next(groups) for _ in part.param_groups]

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        for part in self.parts:
            part.step()
            self.state.update(part.state)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._share()
        for part in self.parts:
            own = {p for group in part.param_groups for p in group["params"]}
            part.state.clear()
            part.state.update({p: state for p, state in self.state.items() if p in own})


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

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        params = list(params)
        matrices, rest = [p for p in params if p.ndim == 2], [p for p in params if p.ndim != 2]
        return Together(torch.optim.Muon(matrices, lr=0.01), torch.optim.AdamW(rest, lr=1e-2))
