"""A task that assigns parameters to themselves writes nothing, so it equals one process under every pattern."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from torch import Tensor, nn
from torch.nn.utils import parametrize

import weft
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full


class Doubled(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return 2 * weight


class Reassigning(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            self.bias.set_(self.bias)
            self.bias.copy_(self.bias.data)
            self.bias[:] = self.bias
            self.bias.data = self.bias.data
        parametrize.register_parametrization(self, "weight", Doubled())
        try:
            return super().forward(x).tanh()
        finally:
            parametrize.remove_parametrizations(self, "weight", leave_parametrized=False)


class SelfAssigning(Regression):
    def model(self) -> nn.Module:
        model = nn.Sequential(Reassigning(6, 8), Reassigning(8, 8), Reassigning(8, 8), Reassigning(8, 1))
        model[1].requires_grad_(False)
        return model

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class ReloadsItself(SelfAssigning):
    def model(self) -> nn.Module:
        model = super().model()
        model.register_buffer("constant", torch.ones(2))
        return model

    def after_update(self, model: nn.Module) -> None:
        model.load_state_dict(model.state_dict())
        model.double()


class AssignsInLoss(SelfAssigning):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        with torch.no_grad():
            for p in model.parameters():
                p.set_(p)
                p.copy_(p)
        return super().loss(model, batch)


class Clamping(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        with torch.no_grad():
            model[0].weight.clamp_(-100, 100)
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:Splitting saves almost no memory")
@pytest.mark.parametrize(
    ("task", "pattern"),
    [
        (SelfAssigning(), weft.AllReduce(shared_step="on")),
        (SelfAssigning(), weft.ParameterServer()),
        (SelfAssigning(), weft.Sharded()),
        (SelfAssigning(), weft.Pipeline()),
        (AssignsInLoss(), weft.Tensor()),
        (AssignsInLoss(), weft.Pipeline()),
        (ReloadsItself(), weft.LocalSGD(every=1)),
        (ReloadsItself(), weft.Gossip(graph="complete")),
    ],
    ids=lambda each: type(each).__name__,
)
def test_equals_one_process(task: weft.Task, pattern: Any, tmp_path: Path) -> None:
    weft.run(task, pattern, workers=2, dtype="float64", steps=3, batch=24, run_dir=tmp_path)
    result = weft.resume(tmp_path, task=task, steps=5)
    assert "divided_batch" not in result.verified["not_checked"]
    assert not result.verified["differed"]
    assert distance(final_parameters(tmp_path), train_reference(task, steps=5, batch=24)) < 1e-9


def test_a_write_that_happens_to_change_nothing_is_rejected() -> None:
    with pytest.raises(Incompatible, match="writes to parameter 0.weight"):
        prepare(Clamping(), weft.Pipeline(), workers=2)
