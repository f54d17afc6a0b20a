"""Models and data shared by federated.py and its baselines. The data comes from a file that federated.py writes."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
from torch import nn

BATCH, LR = 16, 0.05


class Digits(NamedTuple):
    clients: list[tuple[torch.Tensor, torch.Tensor]]
    test: tuple[torch.Tensor, torch.Tensor]


def make_model(kind: str) -> nn.Module:
    """Return a deterministically initialized model with about 10,000 parameters."""
    torch.manual_seed(0)
    if kind == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(128, 32), nn.ReLU(), nn.Linear(32, 10)),
    )


def read(path: str) -> Digits:
    with np.load(path) as file:
        x, y, owner = torch.from_numpy(file["x"]), torch.from_numpy(file["y"]), file["owner"]
        clients = [(x[owner == client], y[owner == client]) for client in range(owner.max() + 1)]
        return Digits(clients, (torch.from_numpy(file["test_x"]), torch.from_numpy(file["test_y"])))


def train(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    """Train for one epoch."""
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    order = torch.randperm(len(x))
    for k in range(0, len(x), BATCH):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[order[k : k + BATCH]]), y[order[k : k + BATCH]]).backward()
        optimizer.step()


def accuracy(model: nn.Module, test: tuple[torch.Tensor, torch.Tensor]) -> float:
    with torch.no_grad():
        return float((model(test[0]).argmax(1) == test[1]).double().mean())
