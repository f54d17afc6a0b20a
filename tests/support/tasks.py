"""Small tasks that several test files use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from tests.support.reference import Regression
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset


class Residual(nn.Module):
    def __init__(self, width: int = 6) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(width, 2 * width), nn.Linear(2 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(F.gelu(self.up(x)))


class Stack(nn.Module):
    """The layers are registered in a different order than they run."""

    def __init__(self, block: Callable[[], nn.Module] = Residual, out: int = 1) -> None:
        super().__init__()
        self.out, self.blocks, self.first = nn.Linear(6, out), nn.ModuleList(block() for _ in range(4)), nn.Linear(6, 6)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.out(x)


class Deep(Regression):
    """Layers that shard unevenly, one of them frozen, and a parameter outside all blocks."""

    def model(self) -> nn.Module:
        return DeepNet()


class DeepNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(6))
        self.layers = nn.ModuleList([nn.Linear(6, 7), nn.Linear(7, 5), nn.Linear(5, 5), nn.Linear(5, 1)])
        self.layers[2].requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        x = x * self.scale
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return x


class Masked(Regression):
    """A masked loss with up to four targets per example, and often none.

    Without any target, the loss and its gradients are NaN. The first training examples and the second half of the
    validation set have no targets.
    """

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4))

    def data(self) -> tuple[Dataset, Dataset]:
        generator = torch.Generator().manual_seed(2)
        x = torch.randn(90, 6, generator=generator)
        counts = torch.rand(90, 4, generator=generator) < 0.3 * (torch.rand(90, 1, generator=generator) < 0.5)
        counts[:2], counts[2], counts[80:] = False, True, False
        return TensorDataset(x[:70], x[:70, :4], counts[:70]), TensorDataset(x[70:], x[70:, :4], counts[70:])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y, counts = batch
        return (F.mse_loss(model(x), y, reduction="none") * counts).sum() / counts.sum()

    def num_examples(self, batch: Any) -> int:
        return int(batch[2].sum())

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1)


class MaxNorm(Regression):
    """An embedding with ``max_norm``, whose lookups renormalize rows in place. No row exceeds it initially."""

    def model(self) -> nn.Module:
        model = nn.Sequential(nn.Embedding(4, 8, max_norm=0.5), nn.Linear(8, 1))
        nn.init.normal_(model[0].weight, std=0.01)
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        rows = (batch[0][:, 0] > 0).long() + 2 * (batch[0][:, 1] > 0).long()
        return nn.functional.mse_loss(model(rows), batch[1])
