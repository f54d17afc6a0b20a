"""Classification of scikit-learn's 8 x 8 grayscale handwritten digits (Alpaydin & Kaynak 1998).

The models use neither BatchNorm nor dropout, so training on several workers matches a single process. The default 15
epochs reach a validation accuracy of about 0.98.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.errors import TaskError
from weft.settings.options import check_not_negative, check_positive
from weft.task import Defaults, Task

TEST_EVERY = 5  # every fifth example of each label is used for validation
BRIGHTEST = 16


def read_digits() -> tuple[Tensor, Tensor]:
    """Return float32 images (1797, 1, 8, 8) in [0, 1] and int64 labels (1797,).

    The data file is read directly to avoid the slow import of scikit-learn. Raises TaskError if it is not installed.
    """
    spec = importlib.util.find_spec("sklearn")
    if spec is None or spec.origin is None:
        raise TaskError("The digits dataset requires scikit-learn. Install it with `pip install scikit-learn`.")
    path = Path(spec.origin).parent / "datasets" / "data" / "digits.csv.gz"
    if path.is_file():
        table = np.loadtxt(path, delimiter=",", dtype=np.float32)
        images, labels = table[:, :-1], table[:, -1]
    else:  # this version of scikit-learn stores the file elsewhere
        from sklearn.datasets import load_digits

        images, labels = load_digits(return_X_y=True)
    x = torch.tensor(images, dtype=torch.float32).view(-1, 1, 8, 8) / BRIGHTEST
    return x, torch.tensor(labels, dtype=torch.int64)


def split(x: Tensor, y: Tensor) -> tuple[TensorDataset, TensorDataset]:
    """Return a fixed, stratified (train, validation) split that holds out every fifth example of each label."""
    one_hot = F.one_hot(y)
    place = (one_hot.cumsum(0) * one_hot).sum(1)  # (N,) position of each example within its label, from 1
    held_out = place % TEST_EVERY == 0
    return TensorDataset(x[~held_out], y[~held_out]), TensorDataset(x[held_out], y[held_out])


class _Classifier(Task):
    """Base class for the digits tasks. Subclasses provide a model from images (B, 1, 8, 8) to logits (B, 10)."""

    defaults: ClassVar[Defaults] = Defaults(batch=64, epochs=15)

    lr: float
    momentum: float
    weight_decay: float

    def _check_optimizer(self) -> None:
        check_positive("lr", self.lr)
        check_not_negative("momentum", self.momentum)
        check_not_negative("weight_decay", self.weight_decay)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        return split(*read_digits())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.cross_entropy(model(x), y)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=self.lr, momentum=self.momentum, weight_decay=self.weight_decay, fused=True)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[float | Tensor, float]]:
        x, y = batch
        logits = model(x)
        loss = F.cross_entropy(logits, y, reduction="sum")
        return {"loss": (loss, len(y)), "accuracy": ((logits.argmax(1) == y).sum(), len(y))}


@dataclass
class Digits(_Classifier):
    """Digit classification with two convolution and pooling layers and a linear head."""

    width: int = field(
        default=16, metadata={"doc": "Number of channels in the first convolution. The second has twice as many."}
    )
    lr: float = field(default=0.1, metadata={"doc": "Learning rate of SGD."})
    momentum: float = field(default=0.9, metadata={"doc": "Momentum of SGD."})
    weight_decay: float = field(default=0.0, metadata={"doc": "Weight decay of SGD."})

    def __post_init__(self) -> None:
        check_positive("width", self.width)
        self._check_optimizer()

    def model(self) -> nn.Module:
        w = self.width
        return nn.Sequential(
            nn.Conv2d(1, w, 3, padding=1),  # (B, w, 8, 8)
            nn.ReLU(),
            nn.MaxPool2d(2),  # (B, w, 4, 4)
            nn.Conv2d(w, 2 * w, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),  # (B, 2w, 2, 2)
            nn.Flatten(),
            nn.Linear(8 * w, 10),
        )


@dataclass
class DigitsMLP(_Classifier):
    """Digit classification with an MLP that has two hidden layers."""

    hidden: int = field(default=64, metadata={"doc": "Width of the two hidden layers."})
    lr: float = field(default=0.1, metadata={"doc": "Learning rate of SGD."})
    momentum: float = field(default=0.9, metadata={"doc": "Momentum of SGD."})
    weight_decay: float = field(default=0.0, metadata={"doc": "Weight decay of SGD."})

    def __post_init__(self) -> None:
        check_positive("hidden", self.hidden)
        self._check_optimizer()

    def model(self) -> nn.Module:
        h = self.hidden
        return nn.Sequential(nn.Flatten(), nn.Linear(64, h), nn.ReLU(), nn.Linear(h, h), nn.ReLU(), nn.Linear(h, 10))
