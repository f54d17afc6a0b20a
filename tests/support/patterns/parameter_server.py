"""Tasks and runs for the parameter server."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft import ParameterServer
from weft.finished_run.difference import final_parameters
from weft.patterns.parameter_server import worker

STEPS = 12
EQUAL = 1e-9


def train(
    tmp_path: Path, task: weft.Task, workers: int, pattern: ParameterServer, **settings: Any
) -> dict[str, Tensor]:
    settings = {
        "cluster": "inprocess",
        "dtype": "float64",
        "steps": STEPS,
        "seed": 3,
        "run_dir": tmp_path / "run",
    } | settings
    return final_parameters(weft.run(task, pattern, workers=workers, **settings).run_dir)


def train_under(run_dir: Path, pattern: Any) -> dict[str, Tensor]:
    settings: dict[str, Any] = {"cluster": "inprocess", "dtype": "float64", "steps": 6, "batch": 24, "seed": 3}
    return final_parameters(weft.run(Normed(), pattern, workers=3, run_dir=run_dir, **settings).run_dir)


class Normed(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))


class Constant(Regression):
    """Gradients do not depend on the parameters, so staleness has no effect, but a lost or repeated push does."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, _ = batch
        return sum(((p * x.mean()).sum() for p in model.parameters()), torch.zeros((), dtype=x.dtype))

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05, momentum=0.5)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class ConstantPositive(Constant):
    """All gradients are positive, so the corrections of stale ones cannot cancel each other."""

    def loss(self, model, batch):
        x, y = batch
        return super().loss(model, (x.abs(), y))


class LargeTensors(Regression):
    """A model of 0.5 MB. Unless ``lent`` is None, workers assert whether they read it from shared memory."""

    def __init__(self, lent: bool | None = None) -> None:
        super().__init__()
        self.lent = lent

    def model(self) -> nn.Module:
        take, lent = worker.ParameterTransfer.load_parameters, self.lent

        def watched(transfer: worker.ParameterTransfer, servers: Any) -> None:
            assert all(values.flags.owndata is not lent for values in transfer.connection.values.values())
            take(transfer, servers)

        if lent is not None and take.__name__ != "watched":  # in a worker's process
            worker.ParameterTransfer.load_parameters = watched  # type: ignore[method-assign]
        return nn.Sequential(nn.Linear(6, 8000), nn.Tanh(), nn.Linear(8000, 1))

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-3, momentum=0.9)


class WithAdafactor(Regression):
    """The optimizer state has different shapes than the parameters."""

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.Adafactor(params, lr=0.01)
