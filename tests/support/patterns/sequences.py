"""Recurrent tasks whose sequences can be split in time."""

from __future__ import annotations

from typing import Any

import torch
from tests.support.patterns.pipeline import MaskedNet
from tests.support.reference import Regression
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

TIME = 11


class Cell(nn.Module):
    """A custom time-major recurrent layer whose state is two tensors."""

    time_dim = 0

    def __init__(self, width: int) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(2 * width, width), nn.Linear(width, width)

    def forward(self, x: Tensor, state: tuple[Tensor, Tensor] | None = None) -> tuple[Tensor, tuple[Tensor, Tensor]]:
        h, c = state if state is not None else (torch.zeros_like(x[0]), torch.ones_like(x[0]))
        made = []
        for now in x:
            h = torch.tanh(self.a(torch.cat([now, h], 1))) * c
            c = torch.sigmoid(self.b(h)) + 0.5 * c
            made.append(h + c)
        return torch.stack(made), (h, c)


class Deep(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.linear = nn.Linear(width, width)

    def forward(self, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        return self.linear(x), state[-1]


class Net(nn.Module):
    """Mixes recurrent and feed-forward blocks. The head uses the last recurrent block's outputs and state."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(3, 4)
        self.first = nn.LSTM(4, 4)
        self.norm = nn.LayerNorm(4)
        self.second = Cell(4)
        self.third = nn.GRU(4, 4, num_layers=2, batch_first=True)
        self.deep = Deep(4)
        self.h0 = nn.Parameter(0.1 * torch.ones(1, 1, 4))
        self.end = nn.Linear(8, 1)

    @property
    def row(self) -> list[nn.Module]:
        return [self.embed, self.first, self.norm, self.second, self.third, self.deep]

    def forward(self, x: Tensor) -> Tensor:  # (B, T, 3)
        x = torch.tanh(self.embed(x)).transpose(0, 1)
        h0 = self.h0.expand(1, x.shape[1], 4).contiguous()
        x, _ = self.first(x, (h0, x.mean(0, keepdim=True)))
        x, _ = self.second(torch.relu(self.norm(x)))
        x, state = self.third(2 * x.transpose(0, 1))
        x, state = self.deep(x, state)
        return self.end(torch.cat([x.mean(1), state], 1))


class Plain(nn.Module):
    def __init__(self, **settings: Any) -> None:
        super().__init__()
        self.first = nn.GRU(3, 4, batch_first=True, **settings)
        self.second = nn.RNN(8 if settings.get("bidirectional") else 4, 4, batch_first=True)
        self.end = nn.Linear(4, 1)

    @property
    def row(self) -> list[nn.Module]:
        return [self.first, self.second]

    def between(self, x: Tensor) -> Tensor:
        return x

    def forward(self, x: Tensor) -> Tensor:
        x, _ = self.first(x)
        return self.end(self.second(self.between(x))[1][0])


class Sequences(Regression):
    def __init__(self, net: Any = Net) -> None:
        super().__init__()
        self.net = net

    def model(self) -> nn.Module:
        return self.net()

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return model.row if hasattr(model, "row") else list(model.blocks)

    def data(self) -> tuple[Dataset, Dataset]:
        x = torch.randn(240, TIME, 3) if self.net is not MaskedNet else torch.randn(240, 6)
        y = x.flatten(1)[:, :1] + 0.1 * torch.randn(240, 1)
        return TensorDataset(x[:211], y[:211]), TensorDataset(x[211:], y[211:])

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[Tensor, float]]:
        """Omit the loss, which Weft adds."""
        x, y = batch
        return {"error": ((model(x) - y).abs().sum(), len(x))}
