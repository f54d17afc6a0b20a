"""Regression of one-year diabetes progression from ten baseline features of 442 patients.

The data is from Efron et al. 2004, "Least Angle Regression", and ships with scikit-learn. Least squares explains about
half of the variance, and a neural network does no better. The linear model has a closed-form solution to check training
against.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, get_args

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.errors import TaskError, UnknownName
from weft.settings.options import check_positive
from weft.task import Defaults, Task
from weft.tasks.regression import mean_squares, squares

TEST_EVERY = 5  # every fifth patient is used for validation; the file order is arbitrary
Model = Literal["linear", "mlp"]


def read_diabetes() -> tuple[Tensor, Tensor]:
    """Return the unscaled float64 features (442, 10) and targets (442,).

    The data files are read directly to avoid the slow import of scikit-learn. Raises TaskError if it is not installed.
    """
    spec = importlib.util.find_spec("sklearn")
    if spec is None or spec.origin is None:
        raise TaskError("The diabetes dataset requires scikit-learn. Install it with `pip install scikit-learn`.")
    folder = Path(spec.origin).parent / "datasets" / "data"
    paths = [folder / f"diabetes_{part}.csv.gz" for part in ("data_raw", "target")]
    if all(path.is_file() for path in paths):
        x, y = (np.loadtxt(path) for path in paths)
    else:  # this version of scikit-learn stores the files elsewhere
        from sklearn.datasets import load_diabetes

        x, y = load_diabetes(return_X_y=True, scaled=False)
    return torch.tensor(x, dtype=torch.float64), torch.tensor(y, dtype=torch.float64)


def split(x: Tensor, y: Tensor) -> tuple[TensorDataset, TensorDataset]:
    """Return a fixed (train, validation) split, standardized with the statistics of the training set."""
    held_out = torch.arange(len(x)) % TEST_EVERY == TEST_EVERY - 1
    x, y = ((t - t[~held_out].mean(0)) / t[~held_out].std(0, correction=0) for t in (x, y))
    return TensorDataset(x[~held_out], y[~held_out]), TensorDataset(x[held_out], y[held_out])


def least_squares(x: Tensor, y: Tensor) -> Tensor:
    """Return the least-squares weights, with shape (D + 1,) and the bias last."""
    with_bias = torch.column_stack([x, torch.ones(len(x), dtype=x.dtype)])
    solution: Tensor = torch.linalg.lstsq(with_bias, y[:, None]).solution[:, 0]
    return solution


class Diabetes(Task):
    """Diabetes regression. Targets are standardized, so predicting the mean gives a mean squared error of about 1."""

    defaults: ClassVar[Defaults] = Defaults(batch=32, epochs=60)
    metric_goals = {"r2": "max", "mse": "min"}

    def __init__(
        self,
        model: Annotated[
            Model, "Model type: linear, which has a closed-form solution, or mlp, with one hidden layer."
        ] = "linear",
        hidden: Annotated[int, "Width of the MLP's hidden layer."] = 16,
        lr: Annotated[float, "Learning rate of SGD with momentum 0.9."] = 0.005,
    ) -> None:
        if model not in get_args(Model):
            raise UnknownName.of("diabetes model", model, get_args(Model))
        check_positive("hidden", hidden)
        check_positive("lr", lr)
        self.kind, self.hidden, self.lr = model, hidden, lr

    def model(self) -> nn.Module:
        num_features = self.data()[0].tensors[0].shape[1]
        if self.kind == "linear":
            return nn.Linear(num_features, 1)
        return nn.Sequential(nn.Linear(num_features, self.hidden), nn.Tanh(), nn.Linear(self.hidden, 1))

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        return split(*read_diabetes())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x).squeeze(1), y)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=self.lr, momentum=0.9, fused=True)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[Tensor, float]]:
        x, y = batch
        return squares(model(x).squeeze(1), y)

    def summarise(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float | Tensor]:
        error, variance = mean_squares(totals)
        return {"loss": error, "mse": error, "r2": 1 - error / variance}

    def notes(self) -> dict[str, float]:
        train, test = self.data()
        *w, b = least_squares(*train.tensors)
        x, y = test.tensors
        error, variance = mean_squares(squares(x @ torch.stack(w) + b, y))
        return {"r2 of least squares": float(1 - error / variance)}
