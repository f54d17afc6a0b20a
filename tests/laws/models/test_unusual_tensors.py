"""Runs with scalar or non-contiguous parameters, empty buffers or extra state equal one process."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Regression, distance, train_full_batch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft.engine.pattern import Pattern
from weft.errors import MemberFailed, TaskError
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = pytest.mark.full

EQUAL = 1e-9
EXAMPLES, STEPS = 24, 6


class FullBatch(Regression):
    """Seeds its own model and data. The training set is a single batch."""

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))

    def data(self) -> tuple[Dataset, Dataset]:
        x = torch.randn(EXAMPLES, 6, generator=torch.Generator().manual_seed(0))
        pairs = TensorDataset(x, x.abs().sum(1, keepdim=True))
        return pairs, pairs

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.01)  # clients keep no momentum

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class Temperature(FullBatch):
    """Scales the output by a scalar parameter, as CLIP does."""

    def model(self) -> nn.Module:
        model = super().model()
        model.scale = nn.Parameter(torch.tensor(0.3))
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x) * model.scale.exp(), y)


class TensorCount(FullBatch):
    """Returns the number of examples as a tensor."""

    def num_examples(self, batch: Any) -> Any:
        return torch.tensor(len(batch[0]))


class Empty(FullBatch):
    def model(self) -> nn.Module:
        model = super().model()
        model.register_buffer("cache", torch.zeros(0, 4), persistent=False)
        return model


class Counting(nn.Module):
    """Saves its call counter as extra state."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.calls = nn.Linear(6, 1), 0

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": self.calls}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.calls = state["calls"]

    def forward(self, x: Tensor) -> Tensor:
        self.calls += self.training
        return self.linear(x) * (1 + self.calls / 10)


class ExtraState(FullBatch):
    def model(self) -> nn.Module:
        torch.manual_seed(1)
        return Counting()


class NonContiguous(FullBatch):
    """A channels-last convolution and a transposed weight."""

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        layers = nn.Unflatten(1, (2, 1, 3)), nn.Conv2d(2, 3, (1, 2)), nn.Tanh(), nn.Flatten(), nn.Linear(6, 8)
        model = nn.Sequential(*layers, nn.Tanh(), nn.Linear(8, 1)).to(memory_format=torch.channels_last)
        model[4].weight = nn.Parameter(torch.randn(6, 8).t())
        return model


@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        (Temperature(), weft.Federated(clients=2)),
        (TensorCount(), weft.ParameterServer()),
        (Empty(), weft.ParameterServer()),
        (ExtraState(), weft.ParameterServer()),
        pytest.param(NonContiguous(), weft.Sharded(), marks=pytest.mark.multiprocess),
    ],
    ids=lambda each: type(each).__name__,
)
def test_equals_one_process(task: weft.Task, pattern: Pattern, tmp_path: Path) -> None:
    settings = {"dtype": "float64", "steps": STEPS, "batch": EXAMPLES, "workers": 2, "partition": "contiguous"}
    cluster = "local" if pattern.capabilities.splits_model else "inprocess"
    got = final_parameters(weft.run(task, pattern, cluster, run_dir=tmp_path / "run", **settings).run_dir)
    expected = {n: t for n, t in train_full_batch(task, STEPS).items() if isinstance(t, Tensor)}
    assert distance({n: got[n] for n in expected}, expected) < EQUAL


class Countdown(nn.Linear):
    """Lowers a negative integer buffer, and clears a boolean one, in each training step."""

    def __init__(self) -> None:
        super().__init__(6, 6)
        self.register_buffer("exponent", torch.tensor(-1))
        self.register_buffer("is_fresh", torch.tensor(True))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.exponent.sub_(1)
            self.is_fresh.fill_(False)
        return super().forward(x)


class CountsDown(FullBatch):
    def model(self) -> nn.Module:
        return nn.Sequential(Countdown(), nn.Linear(6, 6), nn.Linear(6, 1))

    def blocks(self, model: nn.Module) -> list[nn.Module]:
        return list(model)


@pytest.mark.parametrize(
    ("pattern", "workers"),
    [
        pytest.param(weft.Federated(clients=2, rounds=2, local_steps=1), 1, marks=pytest.mark.unit),
        (weft.Federated(clients=8, sample=2, rounds=2, local_steps=1), 2),
        (weft.AllReduce(), 2),
        (weft.LocalSGD(every=1), 2),
        (weft.ParameterServer(), 2),
        pytest.param(weft.Sharded(), 2, marks=pytest.mark.multiprocess),
        pytest.param(weft.Tensor(), 2, marks=pytest.mark.multiprocess),
        pytest.param(weft.Pipeline(microbatches=1), 2, marks=pytest.mark.multiprocess),
    ],
    ids=str,
)
def test_integer_buffers_can_decrease(pattern: Pattern, workers: int, tmp_path: Path) -> None:
    """The second batch has one example, so one worker does not update its buffers in that step."""
    cluster = "local" if pattern.capabilities.splits_model else "inprocess"
    length = {"batch": 3} if pattern.workload.fixed_updates else {"batch": EXAMPLES - 1, "steps": 2}
    result = weft.run(CountsDown(), pattern, cluster, workers=workers, run_dir=tmp_path / "run", **length)
    layer = result.model(task=CountsDown())[0]
    assert (layer.exponent.item(), layer.is_fresh.item()) == (-3, False)


@pytest.mark.parametrize("sign", [1, -1])
def test_gossip_saves_the_maximum_of_an_integer_buffer_over_peers(sign: int, tmp_path: Path) -> None:
    class Largest(FullBatch):
        def model(self) -> nn.Module:
            model = super().model()
            model.register_buffer("largest", torch.tensor(-9999))
            return model

        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            if model.training:
                model.largest.copy_(torch.maximum(model.largest, level(batch[0])))
            return super().loss(model, batch)

    def level(x: Tensor) -> Tensor:
        return (100 * sign * x[:, 1] - 1000).long().max()

    settings = {"workers": 4, "steps": 1, "batch": EXAMPLES, "run_dir": tmp_path / "run"}
    model = weft.run(Largest(), "gossip", "inprocess", **settings).model(task=Largest())
    assert model.largest == level(Largest().data()[0].tensors[0])


@pytest.mark.multiprocess
def test_extra_state_survives_a_resume(tmp_path: Path) -> None:
    settings = {"dtype": "float64", "steps": STEPS, "batch": EXAMPLES, "workers": 2, "pattern": "sharded"}
    with pytest.raises(MemberFailed):
        weft.run(ExtraState(), run_dir=tmp_path / "run", save_every=2, faults=[kill(rank=1, step=4)], **settings)
    weft.resume(tmp_path / "run", task=ExtraState())
    expected = {n: t for n, t in train_full_batch(ExtraState(), STEPS).items() if isinstance(t, Tensor)}
    got = final_parameters(tmp_path / "run")
    assert distance({n: got[n] for n in expected}, expected) < EQUAL


@pytest.mark.unit
def test_non_scalar_example_count_is_rejected(tmp_path: Path) -> None:
    class Both(FullBatch):
        def num_examples(self, batch: Any) -> Any:
            return torch.tensor([2, 3])

    with pytest.raises(TaskError, match=r"Both.num_examples returned tensor\(\[2, 3\]\)\. Return one number"):
        weft.run(Both(), cluster="inprocess", steps=1, batch=EXAMPLES, run_dir=tmp_path / "run")
