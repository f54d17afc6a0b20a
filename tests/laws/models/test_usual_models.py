"""Common model and loss idioms equal one process, or are rejected before training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import prepare
from tests.support.reference import Merging, Regression, distance, train_reference
from torch import Tensor, nn
from torch.nn.utils import parametrizations

import weft
from weft.engine.pattern import Pattern
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

pytestmark = pytest.mark.full

EQUAL = 1e-9


class Rotary(nn.Module):
    """Rotates pairs of features by a complex buffer, like a rotary position embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.out = parametrizations.weight_norm(nn.Linear(6, 8)), nn.Linear(8, 1)
        self.register_buffer("turn", torch.polar(torch.ones(4), torch.arange(4.0)))

    def forward(self, x: Tensor) -> Tensor:
        pairs = torch.view_as_complex(self.up(x).unflatten(1, (4, 2)))
        return self.out(torch.view_as_real(pairs * self.turn).flatten(1))


class ComplexBuffer(Regression):
    """A complex buffer and a parametrized weight."""

    def model(self) -> nn.Module:
        return Rotary()


class Smooth(Regression):
    """The loss includes a gradient penalty."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        x = x.clone().requires_grad_()
        found = model(x)
        slope = torch.autograd.grad(found.sum(), x, create_graph=True)[0]
        return F.mse_loss(found, y) + 0.1 * slope.pow(2).sum(1).mean()


class Hooked(Regression):
    """Has a linear gradient hook, which commutes with averaging over local batches."""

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


@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        pytest.param(ComplexBuffer(), "allreduce", marks=pytest.mark.unit),
        (Smooth(), "allreduce"),
        (Hooked(), "allreduce"),
        (Adapted(), "allreduce"),
        (ComplexBuffer(), "ps"),
        (Hooked(), "ps"),
        (Adapted(), "ps"),
        pytest.param(ComplexBuffer(), "sharded", marks=pytest.mark.multiprocess),
        pytest.param(Adapted(), "pipeline", marks=pytest.mark.multiprocess),
    ],
    ids=lambda each: each if isinstance(each, str) else type(each).__name__,
)
def test_equals_one_process(task: weft.Task, pattern: str, tmp_path: Path) -> None:
    """Evaluates during training, because ``Adapted`` merges its adapters in eval mode."""
    settings = {"dtype": "float64", "steps": 5, "batch": 24, "seed": 3, "workers": 2, "eval_every": 2}
    weft.run(
        task,
        pattern,
        "local" if PATTERNS[pattern].capabilities.splits_model else "inprocess",
        run_dir=tmp_path,
        **settings,
    )
    assert distance(final_parameters(tmp_path), train_reference(task, steps=5, batch=24, run_seed=3)) < EQUAL


@pytest.mark.unit
@pytest.mark.parametrize(
    ("task", "pattern", "words"),
    [
        (Smooth(), weft.Sharded(), "computes gradients itself"),
        (Hooked(), weft.Tensor(), "has a gradient hook"),
        (Hooked(), weft.Pipeline(), "has a gradient hook"),
        pytest.param(Compiled(), weft.Sharded(), "torch.compile", marks=pytest.mark.full),
    ],
    ids=["Smooth", "Hooked-tensor", "Hooked-pipeline", "Compiled"],
)
def test_model_parallel_patterns_reject_unsupported_idioms(task: weft.Task, pattern: Pattern, words: str) -> None:
    with pytest.raises(Incompatible, match=words):
        prepare(task, pattern, workers=2)
