"""The task of bench/dp_sgd.py: the end-to-end CNN that Tramèr and Boneh (2021) train on Fashion-MNIST."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
import torch.nn.functional as F
from fashion_mnist import read
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft


def dataset(split: str) -> TensorDataset:
    images, labels = read(split)
    return TensorDataset(images[:, None] / 255, labels)


class TanhCNN(weft.Task):
    """A CNN with 26,010 parameters and PyTorch's default initialization, on pixels from 0 to 1."""

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        return dataset("train"), dataset("t10k")

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 16, 8, stride=2, padding=2),  # (B, 16, 13, 13)
            nn.Tanh(),
            nn.MaxPool2d(2, stride=1),
            nn.Conv2d(16, 32, 4, stride=2),  # (B, 32, 5, 5)
            nn.Tanh(),
            nn.MaxPool2d(2, stride=1),
            nn.Flatten(),
            nn.Linear(512, 32),
            nn.Tanh(),
            nn.Linear(32, 10),
        )

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        images, labels = batch
        return F.cross_entropy(model(images), labels)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=4.0)  # the server applies the momentum

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        images, labels = batch
        logits = model(images)
        loss = F.cross_entropy(logits, labels, reduction="sum")
        correct = (logits.argmax(1) == labels).sum()
        return {"loss": (loss, len(labels)), "accuracy": (correct, len(labels))}
