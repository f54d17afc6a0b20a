"""An optimizer whose step goes by more than gradients does what it does in one process, or is refused: a rate by the loss, a counter, random numbers."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import distance
from tests.support.tiers import rest_full
from torch import Tensor, nn

import weft
from weft import AllReduce, LocalSGD, Mesh, ParameterServer, Sharded
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters
from weft.patterns.base import Pattern

pytestmark = pytest.mark.full

GIVEN = {"workers": 2, "batch": 16, "steps": 6, "dtype": "float64", "seed": 5, "cluster": "inprocess"}


class Langevin(torch.optim.SGD):
    """Adds noise to each step."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        super().step()
        for group in self.param_groups:
            for p in group["params"]:
                p.data.add_(torch.randn_like(p), alpha=0.01)


class Task(weft.Task):
    """``rate``: what a hook sets the learning rate by."""

    def __init__(self, rate: str = "") -> None:
        self.rate, self.last, self.calls = rate, 0.0, 0

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))

    def data(self) -> tuple[Any, Any]:
        x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
        pairs = list(zip(x, x.sum(1, keepdim=True), strict=True))
        return pairs, pairs[::4]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = (model(batch[0]) - batch[1]).pow(2).mean()
        self.last = loss.item()
        self.calls += 1
        return loss

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        if self.rate == "":
            return Langevin(params, lr=0.05)
        optimizer = torch.optim.SGD(params, lr=0.05)
        optimizer.register_step_pre_hook(self.set_rate)
        return optimizer

    def set_rate(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        factors = {
            "loss": lambda: self.last,
            "loss, later": lambda: self.last if self.calls > 4 else 1.0,
            "calls": lambda: min(1.0, self.calls / 4),
            "clock": lambda: time.perf_counter_ns() % 1000 / 1000,
        }
        for group in optimizer.param_groups:
            group["lr"] = 0.05 * factors[self.rate]()


def train(path: Path, rate: str, pattern: Pattern, **more: Any) -> dict[str, Tensor]:
    weft.run(Task(rate), pattern=pattern, run_dir=path, **GIVEN | more)
    return final_parameters(path)


@pytest.mark.unit
@pytest.mark.parametrize(
    "pattern", rest_full([AllReduce(), LocalSGD(every=1), ParameterServer()]), ids=lambda p: p.name
)
def test_the_noise_of_a_step_is_that_of_one_process(tmp_path: Path, pattern: Pattern) -> None:
    one = train(tmp_path / "one", "", AllReduce(), workers=1)
    assert distance(train(tmp_path / "two", "", pattern), one) < 1e-9


def test_copies_of_a_shard_are_given_the_same_noise(tmp_path: Path) -> None:
    """As one server alone has it: a part of the model has its own."""
    alone = train(tmp_path / "alone", "", ParameterServer(servers=2))
    assert distance(train(tmp_path / "copied", "", ParameterServer(servers=2, replicas=2)), alone) < 1e-9


def test_a_rate_by_the_number_of_calls_is_that_of_one_process(tmp_path: Path) -> None:
    one = train(tmp_path / "one", "calls", AllReduce(), workers=1)
    assert distance(train(tmp_path / "two", "calls", AllReduce()), one) < 1e-9


@pytest.mark.unit
@pytest.mark.parametrize(
    ("rate", "pattern", "cause"),
    [
        ("loss", AllReduce(), "depends on what Task.loss stores in self.last.*its own local batch"),
        ("loss", ParameterServer(), "depends on what Task.loss stores"),
        ("calls", ParameterServer(), "exactly once per step"),
        ("clock", AllReduce(), "After step 1, the workers' models differ"),
    ],
)
def test_a_step_that_workers_would_make_in_different_ways_is_refused(
    tmp_path: Path, rate: str, pattern: Pattern, cause: str
) -> None:
    with pytest.raises(WeftError, match=f"(?s){cause}"):
        train(tmp_path, rate, pattern)


@pytest.mark.unit
def test_a_random_step_is_rejected_for_replicated_shards() -> None:
    with pytest.raises(WeftError, match="samples random numbers"):
        prepare(Task(), Mesh(data=2, sharded=1), workers=2)


def test_copies_that_drift_apart_later_are_told(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="the workers' models differ"):
        train(tmp_path, "loss, later", AllReduce(), steps=20)


class Falls(Task):
    """Halves its rate in the loss when that has not fallen."""

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        self.used, self.best = torch.optim.SGD(params, lr=0.2), 1e9
        return self.used

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        if loss.item() >= self.best and model.training:
            self.used.param_groups[0]["lr"] *= 0.5
        self.best = min(self.best, loss.item())
        return loss


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", [AllReduce(shared_step="on"), Sharded()], ids=lambda p: p.name)
def test_rates_that_drift_apart_are_told_where_no_copies_can_be_compared(tmp_path: Path, pattern: Pattern) -> None:
    with pytest.warns(UserWarning, match="the workers' learning rates.* differ"):
        weft.run(Falls(), pattern=pattern, run_dir=tmp_path, **GIVEN | {"steps": 40, "batch": 6, "cluster": "local"})


class Backward(Task):
    """Goes back through one of its losses itself."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        (0.5 * loss).backward(retain_graph=True)
        return 0.5 * loss

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)


def test_a_loss_that_goes_back_itself_does_so_where_it_is_alone(tmp_path: Path) -> None:
    with pytest.raises(WeftError, match=r"Backward.loss calls backward\(\) itself"):
        weft.run(Backward(), run_dir=tmp_path / "two", **GIVEN)
    assert weft.run(Backward(), run_dir=tmp_path / "one", **GIVEN | {"workers": 1})


@pytest.mark.multiprocess
def test_parts_of_a_model_may_be_given_noise_of_their_own(tmp_path: Path) -> None:
    assert train(tmp_path, "", Sharded(), cluster="local")
