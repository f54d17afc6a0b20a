"""Which tasks support vectorized client training. tests/laws/federated/test_federated.py checks that the results match."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Odd, Ragged, Regression
from torch import Tensor, nn

import weft
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader
from weft.patterns.federated.client.vectorized import why_not_vectorizable
from weft.tasks.digits import Digits, DigitsMLP


class Dropping(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.Dropout(0.5), nn.Linear(16, 1))


class Summed(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch) * len(batch[0])


class Unused(Regression):
    def model(self) -> nn.Module:
        model = super().model()
        model.unused = nn.Parameter(torch.ones(4))
        return model


class Weighted(Regression):
    """Weights some examples more, normalized within the batch."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        weight = 1 + 9.0 * (x[:, :1] > 1)
        return (weight * (model(x) - y).pow(2)).sum() / weight.sum()


class Noisy(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch) * float(np.random.rand())


class Looking(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch) * (2 if bool(batch[0].sum() > 0) else 1)


@pytest.mark.parametrize(
    ("task", "says"),
    [
        pytest.param(Digits(width=4), "", marks=pytest.mark.full),
        pytest.param(DigitsMLP(), "", marks=pytest.mark.full),
        (Regression(), ""),
        (Dropping(), "computed per example (RuntimeError: vmap: called random operation"),
        (Summed(), "not the mean of per-example losses"),
        (Unused(), "is not used by the task's loss"),
        (Weighted(), "not the mean of per-example losses"),
        (Noisy(), "not the mean of per-example losses"),
        (Looking(), "computed per example (RuntimeError"),
        (Ragged(), "one row per example"),
        (Odd(), "weights examples unequally"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, weft.Task) else None,
)
def test_why_not_vectorizable_gives_the_reason(task: weft.Task, says: str) -> None:
    torch.manual_seed(1)
    train, _ = task.data()
    model = task.model().double()
    batches = BatchLoader(train, task, torch.device("cpu"), Casting(dtype="float64"))
    found = why_not_vectorizable(task, model, lambda n: batches(np.arange(n)))
    assert says in found
    assert bool(found) == bool(says)
    assert all(p.grad is None for p in model.parameters())
