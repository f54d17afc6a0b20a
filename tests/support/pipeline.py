"""Tasks and runs for pipeline parallelism."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn

import weft
from weft.finished_run.difference import final_parameters
from weft.patterns.base import Pattern

STEPS = 5


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> dict[str, torch.Tensor]:
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "cluster": "local"} | settings
    result = weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)
    return final_parameters(result.run_dir)


class Two(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x: torch.Tensor, y: torch.Tensor, mask: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        return torch.tanh(self.a(x)) * mask, torch.tanh(self.b(y)) + x, None


class MaskedNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(6))  # used before the first block and after the last
        self.blocks = nn.ModuleList([Two() for _ in range(4)])
        self.end = nn.Linear(6, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        mask = (x.abs() < 2).to(x.dtype)
        x, y = x * self.scale, x
        for block in self.blocks:
            x, y, _ = block(x, y, mask)
        return self.end((x + y) * self.scale)
