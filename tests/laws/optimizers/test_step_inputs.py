"""Optimizer steps that depend on the loss, a counter or random numbers equal one process, or are rejected."""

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
from weft.engine.pattern import Pattern
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full

SETTINGS = {"workers": 2, "batch": 16, "steps": 6, "dtype": "float64", "seed": 5, "cluster": "inprocess"}


class Langevin(torch.optim.SGD):
    """Adds noise to each step."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        super().step()
        for group in self.param_groups:
            for p in group["params"]:
                p.data.add_(torch.randn_like(p), alpha=0.01)


class Task(weft.Task):
    """``rate`` selects the quantity from which a hook computes the learning rate."""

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
    weft.run(Task(rate), pattern=pattern, run_dir=path, **SETTINGS | more)
    return final_parameters(path)


@pytest.mark.unit
@pytest.mark.parametrize(
    "pattern", rest_full([AllReduce(), LocalSGD(every=1), ParameterServer()]), ids=lambda p: p.name
)
def test_optimizer_noise_equals_one_process(tmp_path: Path, pattern: Pattern) -> None:
    one = train(tmp_path / "one", "", AllReduce(), workers=1)
    assert distance(train(tmp_path / "two", "", pattern), one) < 1e-9


def test_replicas_of_a_shard_sample_the_same_noise(tmp_path: Path) -> None:
    """Each shard has its own noise, which does not depend on the number of replicas."""
    alone = train(tmp_path / "alone", "", ParameterServer(servers=2))
    assert distance(train(tmp_path / "copied", "", ParameterServer(servers=2, replicas=2)), alone) < 1e-9


def test_learning_rate_from_a_call_counter_equals_one_process(tmp_path: Path) -> None:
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
def test_step_that_would_differ_between_workers_is_rejected(
    tmp_path: Path, rate: str, pattern: Pattern, cause: str
) -> None:
    with pytest.raises(WeftError, match=f"(?s){cause}"):
        train(tmp_path, rate, pattern)


@pytest.mark.unit
def test_a_random_step_is_rejected_for_replicated_shards() -> None:
    with pytest.raises(WeftError, match="samples random numbers"):
        prepare(Task(), Mesh(data=2, sharded=1), workers=2)


def test_replicas_that_diverge_later_stop_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(WeftError, match=r"After step 8, the workers' models differ.*depends_on_batch_division"):
        train(tmp_path / "stopped", "loss, later", AllReduce(), steps=20)
    monkeypatch.setattr(Task, "depends_on_batch_division", True)
    train(tmp_path / "declared", "loss, later", AllReduce(), steps=20)


class HalvesLearningRate(Task):
    """Halves the learning rate inside ``loss`` whenever the loss has not improved."""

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
def test_diverging_learning_rates_stop_a_run_with_a_sharded_optimizer(tmp_path: Path, pattern: Pattern) -> None:
    with pytest.raises(WeftError, match=r"the workers' learning rates.* differ"):
        weft.run(
            HalvesLearningRate(),
            pattern=pattern,
            run_dir=tmp_path,
            **SETTINGS | {"steps": 40, "batch": 6, "cluster": "local"},
        )


class Backward(Task):
    """Calls ``backward`` on a part of its loss."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        (0.5 * loss).backward(retain_graph=True)
        return 0.5 * loss

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)


def test_loss_that_calls_backward_requires_a_single_worker(tmp_path: Path) -> None:
    with pytest.raises(WeftError, match=r"Backward.loss calls backward\(\) itself"):
        weft.run(Backward(), run_dir=tmp_path / "two", **SETTINGS)
    assert weft.run(Backward(), run_dir=tmp_path / "one", **SETTINGS | {"workers": 1})


@pytest.mark.multiprocess
def test_shards_can_sample_independent_noise(tmp_path: Path) -> None:
    assert train(tmp_path, "", Sharded(), cluster="local")
