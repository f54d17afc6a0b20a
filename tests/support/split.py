"""Tasks and runs for the model-parallel patterns."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from tests.support.reference import Regression
from torch import nn

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.base import Pattern

STEPS = 5


class Wide(Regression):
    """A stranger's MLP: pairs, a lone Linear, a norm between; dropout within a pair, where workers hold different columns, and outside."""

    dropout = 0.0

    def model(self) -> nn.Module:
        return WideNet(self.dropout)


class WideNet(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 4)
        self.gated = Gated(dropout)
        self.dropout = dropout

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = F.dropout(self.norm(torch.tanh(self.first(x))), self.dropout, self.training)
        return self.gated(torch.tanh(self.second(x)))


class Gated(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.gate, self.up, self.down = nn.Linear(4, 12), nn.Linear(4, 12), nn.Linear(12, 1)
        self.scale = nn.Parameter(torch.ones(12))  # whole on all, though what it scales is in parts
        self.dropout = dropout

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.down(F.dropout(torch.sigmoid(self.gate(x)) * self.up(x) * self.scale, self.dropout, self.training))


class Dropped(Wide):
    dropout = 0.3


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> dict[str, torch.Tensor]:
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "cluster": "local"} | settings
    result = weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)
    return final_parameters(result.run_dir)
