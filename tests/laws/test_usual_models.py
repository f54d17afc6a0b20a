"""Models and losses as people write them, beyond plain layers: each equals one process, or is refused before training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Merging, Regression, distance, train_plainly
from torch import Tensor, nn
from torch.nn.utils import parametrizations

import weft
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.multiprocess

EQUAL = 1e-9


class Rotary(nn.Module):
    """Turns pairs of numbers by angles that it keeps as a complex buffer, as many language models do with positions."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.out = nn.Linear(6, 8), nn.Linear(8, 1)
        self.register_buffer("turn", torch.polar(torch.ones(4), torch.arange(4.0)))

    def forward(self, x: Tensor) -> Tensor:
        pairs = torch.view_as_complex(self.up(x).unflatten(1, (4, 2)))
        return self.out(torch.view_as_real(pairs * self.turn).flatten(1))


class Turned(Regression):
    def model(self) -> nn.Module:
        return Rotary()


class Normalised(Regression):
    """Weights that are made of others at each step."""

    def model(self) -> nn.Module:
        return nn.Sequential(parametrizations.weight_norm(nn.Linear(6, 12)), nn.Tanh(), nn.Linear(12, 1))


class Smooth(Regression):
    """Its loss takes a gradient itself."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        x = x.clone().requires_grad_()
        found = model(x)
        slope = torch.autograd.grad(found.sum(), x, create_graph=True)[0]
        return F.mse_loss(found, y) + 0.1 * slope.pow(2).sum(1).mean()


class Hooked(Regression):
    """A gradient hook that scales: the same for a part of a batch as for the whole."""

    def model(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 1))
        model[0].weight.register_hook(lambda grad: 0.5 * grad)
        return model


class Compiled(Regression):
    def model(self) -> nn.Module:
        return torch.compile(nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 1)), backend="eager")


class Adapted(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(Merging(6, 12), nn.Tanh(), Merging(12, 1))


def run(task: weft.Task, pattern: str, path: Path) -> dict[str, Tensor]:
    settings = {"dtype": "float64", "steps": 5, "batch": 24, "seed": 3, "workers": 2}
    return final_parameters(weft.run(task, pattern=pattern, run_dir=path, **settings).run_dir)


@pytest.mark.parametrize("pattern", ["allreduce", "ps", "sharded", "pipeline"])
@pytest.mark.parametrize("task", [Turned(), Normalised()], ids=lambda task: type(task).__name__)
def test_equals_one_process(task: weft.Task, pattern: str, tmp_path: Path) -> None:
    assert distance(run(task, pattern, tmp_path / "run"), train_plainly(task, steps=5, batch=24, run_seed=3)) < EQUAL


@pytest.mark.parametrize("pattern", ["allreduce", "ps"])
@pytest.mark.parametrize("task", [Smooth(), Hooked()], ids=lambda task: type(task).__name__)
def test_equals_one_process_where_each_worker_has_the_whole_model(
    task: weft.Task, pattern: str, tmp_path: Path
) -> None:
    assert distance(run(task, pattern, tmp_path / "run"), train_plainly(task, steps=5, batch=24, run_seed=3)) < EQUAL


@pytest.mark.parametrize("pattern", ["sharded", "tensor", "pipeline"])
@pytest.mark.parametrize(
    ("task", "words"),
    [(Smooth(), "takes a gradient itself"), (Hooked(), "has a hook on its gradient"), (Compiled(), "torch.compile")],
    ids=["Smooth", "Hooked", "Compiled"],
)
def test_is_refused_where_the_model_is_taken_apart(task: weft.Task, words: str, pattern: str, tmp_path: Path) -> None:
    with pytest.raises(Incompatible, match=words):
        run(task, pattern, tmp_path / "run")


@pytest.mark.parametrize("pattern", ["allreduce", "ps", "pipeline"])
def test_a_layer_that_evaluation_merges_trains_on_after_it(pattern: str, tmp_path: Path) -> None:
    settings = {"dtype": "float64", "steps": 5, "batch": 24, "seed": 3, "workers": 2, "eval_every": 2}
    got = final_parameters(weft.run(Adapted(), pattern=pattern, run_dir=tmp_path, **settings).run_dir)
    assert distance(got, train_plainly(Adapted(), steps=5, batch=24, run_seed=3)) < EQUAL
