"""Models that write to parameters or buffers in forward equal one process, or get a warning or an error."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from torch import Tensor, nn

import weft
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full

EQUAL = 1e-9


def distance_to_reference(task: weft.Task, pattern: str, path: Path, **options: Any) -> float:
    settings: dict[str, Any] = {"dtype": "float64", "steps": 4, "batch": 24, "workers": 2, "run_dir": path}
    weft.run(task, pattern, "local" if pattern == "pipeline" else "inprocess", pattern_options=options, **settings)
    return distance(final_parameters(path), train_reference(task, steps=4, batch=24))


def layers(*between: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), *between, nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))


class Spectral(Regression):
    def model(self) -> nn.Module:
        return layers(nn.utils.spectral_norm(nn.Linear(8, 8)))


@pytest.mark.parametrize(
    ("pattern", "options"),
    [
        pytest.param("pipeline", {"microbatches": 2}, marks=pytest.mark.multiprocess),
        pytest.param("allreduce", {"accumulate": 2}, marks=pytest.mark.unit),
    ],
)
@pytest.mark.usefixtures("split_finely")
def test_rejects_buffers_updated_per_microbatch(pattern: str, options: dict[str, int], tmp_path: Path) -> None:
    with pytest.raises(weft.ConfigError, match=r"weight_u.*in each forward pass"):
        distance_to_reference(Spectral(), pattern, tmp_path, **options)


class WithTeacher(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.student, self.teacher = layers(), layers().requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            for new, mean in zip(self.student.parameters(), self.teacher.parameters(), strict=True):
                mean.data = (mean.data + new.data) / 2
        return self.student(x) - 0.3 * self.teacher(x)


class MeanTeacher(Regression):
    def model(self) -> nn.Module:
        return WithTeacher()


def test_tensor_parallelism_rejects_assignment_to_data() -> None:
    with pytest.raises(Incompatible, match=r"assigns to the \.data"):
        prepare(MeanTeacher(), weft.Tensor(), workers=2)


def test_batch_independent_writes_do_not_warn(tmp_path: Path) -> None:
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert distance_to_reference(MeanTeacher(), "allreduce", tmp_path) < EQUAL


class Center(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.mean, self.is_set = nn.Parameter(torch.zeros(8)), False

    def forward(self, x: Tensor) -> Tensor:
        if not self.is_set:
            self.mean.data.copy_(x.mean(0))
            self.is_set = True
        return x - self.mean


class Centered(Regression):
    def model(self) -> nn.Module:
        return layers(Center())


@pytest.mark.unit
def test_rejects_data_dependent_initialization(tmp_path: Path) -> None:
    with pytest.raises(weft.ConfigError, match=r"'2\.mean' from the examples"):
        distance_to_reference(Centered(), "allreduce", tmp_path)


class SparseMomentum(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(200, 1, sparse=True), nn.Flatten(), layers())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, ((batch[0] * 50).long() % 200, batch[1]))


def test_an_optimizer_may_keep_sparse_state(tmp_path: Path) -> None:
    assert distance_to_reference(SparseMomentum(), "allreduce", tmp_path) < EQUAL
