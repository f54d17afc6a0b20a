"""Custom train() and eval() methods of modules and optimizers work as in one process, or are rejected."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Regression, distance, train_reference
from tests.support.tiers import rest_full
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft import AllReduce, LocalSGD, ParameterServer
from weft.engine.pattern import Pattern
from weft.errors import DataError, Incompatible, WeftError
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full

SETTINGS: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "batch": 24, "steps": 6, "dtype": "float64"}


class NormsInEval(nn.Sequential):
    """Keeps BatchNorm in eval mode during training, as object detectors do."""

    def train(self, mode: bool = True) -> NormsInEval:
        super().train(mode)
        self[1].eval()
        return self


class Adapted(nn.Linear):
    """Merges a low-rank adapter into the weight in eval mode."""

    def __init__(self) -> None:
        super().__init__(6, 16)
        self.up, self.down = nn.Parameter(torch.randn(16, 2)), nn.Parameter(torch.randn(2, 6))

    def train(self, mode: bool = True) -> Adapted:
        if mode != self.training:
            self.weight.data += (self.up @ self.down) * (-1 if mode else 1)
        super().train(mode)
        return self

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + (x @ self.down.T @ self.up.T if self.training else 0)


class WithModes(Regression):
    def __init__(self, adapted: bool) -> None:
        super().__init__("plain")
        self.adapted = adapted

    def model(self) -> nn.Module:
        if self.adapted:
            return nn.Sequential(Adapted(), nn.Tanh(), nn.Linear(16, 1))
        return NormsInEval(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))


class StartsInTrainMode(WithModes):
    """Calls ``model.train()`` first, as a plain training loop does."""

    def model(self) -> nn.Module:
        return super().model().train()


@pytest.mark.unit
@pytest.mark.parametrize(
    ("adapted", "pattern"),
    rest_full([(True, AllReduce()), (False, AllReduce()), (False, ParameterServer()), (True, ParameterServer())]),
    ids=str,
)
def test_custom_train_methods_of_modules_are_called(tmp_path: Path, adapted: bool, pattern: Pattern) -> None:
    run = tmp_path / "run"
    weft.run(WithModes(adapted), pattern, run_dir=run, eval_every=2, **SETTINGS)
    plain = train_reference(StartsInTrainMode(adapted), steps=6, batch=24)
    kept = {name: value for name, value in final_parameters(run).items() if name in plain}
    assert distance(kept, {name: plain[name] for name in kept}) < 1e-9


class Ahead(torch.optim.SGD):
    """Swaps in the running average of the parameters for evaluation."""

    def __init__(self, params: Iterable[nn.Parameter]) -> None:
        super().__init__(params, lr=0.05)
        self.steps, self.mode = 0, True

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        super().step()
        self.steps += 1
        for p in self.param_groups[0]["params"]:
            mean = self.state[p].setdefault("mean", torch.zeros_like(p))
            mean.lerp_(p, 1 / self.steps)

    def swap(self, mode: bool) -> None:
        if mode == self.mode:
            return
        self.mode = mode
        for p in self.param_groups[0]["params"]:
            if "mean" in self.state[p]:
                here = p.detach().clone()
                p.data.copy_(self.state[p]["mean"])
                self.state[p]["mean"].copy_(here)

    def train(self) -> None:
        self.swap(True)

    def eval(self) -> None:
        self.swap(False)


class WithAveragedWeights(Regression):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return Ahead(params)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class KeepsOptimizers(WithAveragedWeights):
    """Keeps its optimizers, so that the test can read the reference run's averaged parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.kept: list[torch.optim.Optimizer] = []

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        self.kept.append(super().optimizer(params))
        return self.kept[-1]


@pytest.mark.unit
def test_evaluation_uses_the_optimizers_eval_mode(tmp_path: Path) -> None:
    result = weft.run(WithAveragedWeights(), run_dir=tmp_path / "run", eval_every=2, **SETTINGS)
    task = KeepsOptimizers()
    plain = train_reference(task, steps=6, batch=24)
    assert distance(final_parameters(tmp_path / "run"), plain) < 1e-9
    torch.manual_seed(0)
    model, optimizer = task.model().double(), task.kept[-1]
    for p, trained in zip(model.parameters(), optimizer.param_groups[0]["params"], strict=True):
        p.data = optimizer.state[trained]["mean"]
    from weft.data.seeding import key_int

    torch.manual_seed(key_int(0, "data"))
    held_out = [t.double() for t in task.data()[1][:]]
    assert result.loss == pytest.approx(float(task.loss(model, held_out).detach()), rel=1e-9)
    for pattern in (LocalSGD(), ParameterServer()):
        with pytest.raises(Incompatible, match=r"Ahead has train\(\) and eval\(\)"):
            weft.run(WithAveragedWeights(), pattern, run_dir=tmp_path / pattern.name, **SETTINGS)


class Leaky(torch.optim.SGD):
    def zero_grad(self, set_to_none: bool = True) -> None:
        for p in self.param_groups[0]["params"]:
            if p.grad is not None:
                p.grad.mul_(0.5)


class KeepsGradients(WithAveragedWeights):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return Leaky(params, lr=0.01)


@pytest.mark.unit
def test_zero_grad_that_keeps_gradients_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(Incompatible, match=r"Leaky.zero_grad leaves a gradient in parameter '0.weight'"):
        weft.run(KeepsGradients(), run_dir=tmp_path / "run", **SETTINGS)


numbers = itertools.count()


class SplitsAnew(Regression):
    """Splits the data differently on every call, as an unseeded generator would."""

    def data(self) -> tuple[Any, Any]:
        x, y = torch.arange(240.0)[:, None].expand(-1, 6) / 240, torch.arange(240.0)[:, None] / 240
        order = torch.from_numpy(np.random.default_rng(next(numbers)).permutation(240))
        return TensorDataset(x[order[:200]], y[order[:200]]), TensorDataset(x[order[200:]], y[order[200:]])


@pytest.mark.unit
@pytest.mark.parametrize("pattern", rest_full([AllReduce(), ParameterServer()]), ids=str)
def test_data_that_differs_between_workers_is_rejected(tmp_path: Path, pattern: Pattern) -> None:
    with pytest.raises(WeftError, match="SplitsAnew.data returns different examples on rank [12]") as caught:
        weft.run(SplitsAnew(), pattern, run_dir=tmp_path / "run", **SETTINGS)
    assert isinstance(caught.value, DataError) or "DataError" in str(caught.value)
