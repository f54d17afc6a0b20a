"""Tasks and runs for pipeline parallelism."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from tests.support.reference import Regression
from torch import nn

import weft
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters

STEPS = 5


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> dict[str, torch.Tensor]:
    settings = {"dtype": "float64", "steps": STEPS, "batch": 24, "seed": 3, "cluster": "local"} | settings
    result = weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)
    return final_parameters(result.run_dir)


class TwoOutputBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x: torch.Tensor, y: torch.Tensor, mask: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        return torch.tanh(self.a(x)) * mask, torch.tanh(self.b(y)) + x, None


class MaskedNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(6))  # used before the first block and after the last
        self.blocks = nn.ModuleList([TwoOutputBlock() for _ in range(4)])
        self.end = nn.Linear(6, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        mask = (x.abs() < 2).to(x.dtype)
        x, y = x * self.scale, x
        for block in self.blocks:
            x, y, _ = block(x, y, mask)
        return self.end((x + y) * self.scale)


class MaskedBlocks(Regression):
    """All stages use a mask computed from the batch, and each block returns two tensors and a None."""

    def model(self) -> nn.Module:
        return MaskedNet()


class Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.project, self.out = nn.Linear(6, 6), nn.Linear(6, 6)

    def forward(self, x: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        x = x.to(mask.device)
        weights = (x @ self.project(x).transpose(1, 2)).masked_fill(mask, torch.finfo(x.dtype).min)
        return torch.tanh(x + self.out(torch.softmax(weights, -1) @ x))


class TensorFactoryNet(nn.Module):
    """Creates tensors from the device, dtype and shape of activations, before, between and after the blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.word, self.place = nn.Linear(1, 6), nn.Embedding(6, 6)
        self.blocks, self.end = nn.ModuleList([Attention() for _ in range(4)]), nn.Linear(6, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        word = self.word(x[:, :, None])
        places = torch.arange(word.size(1), device=word.device)
        h = word + self.place(places.cpu()).to(word.device, word.dtype).type_as(word).to(word)
        mask = word.new_ones(word.shape[1], word.size(1)).triu(1).bool().to(h.device)
        mask = mask.expand_as(word.new_empty(len(h), 6, 6))
        for k, block in enumerate(self.blocks):
            h = block(h, mask | torch.zeros_like(mask))
            h = h * torch.full((), 1 + k / 8, device=word.device, dtype=word.dtype) + torch.ones_like(word)
        return self.end(h + torch.linspace(0, 1, word.size(-1)).to(word)).mean(1).cpu()


class TensorFactories(Regression):
    def model(self) -> nn.Module:
        return TensorFactoryNet()
