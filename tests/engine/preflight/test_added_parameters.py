"""Parameters added to the optimizer during training: a run equals one process, or is rejected before it starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from torch import Tensor, nn

import weft
from weft.engine.pattern import Pattern
from weft.errors import Incompatible, MemberFailed
from weft.finished_run.difference import final_parameters

SETTINGS: dict[str, Any] = {"dtype": "float64", "steps": 6, "batch": 24, "seed": 3, "workers": 2}


class Thaws(torch.optim.lr_scheduler.LRScheduler):
    def __init__(self, optimizer: torch.optim.Optimizer, later: list[nn.Parameter]) -> None:
        self.later = later
        super().__init__(optimizer)

    def get_lr(self) -> list[float]:
        return [group["lr"] for group in self.optimizer.param_groups]

    def step(self, epoch: int | None = None) -> None:
        super().step()
        if self.last_epoch == 3:
            self.optimizer.add_param_group({"params": self.later, "lr": 0.01, "initial_lr": 0.01})


class BySchedule(Regression):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        self.later, now = (own := list(params))[:2], own[2:]
        return torch.optim.SGD(now, lr=0.05)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return Thaws(optimizer, self.later)


class ByLoss(Regression):
    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        self.later, now = (own := list(params))[:2], own[2:]
        self.kept = torch.optim.SGD(now, lr=0.05)
        return self.kept

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += model.training
        if self.calls == 4 and model.training:
            self.thaw()
        return super().loss(model, batch)

    def thaw(self) -> None:
        self.kept.add_param_group({"params": self.later, "lr": 0.01})
        for p in self.later:  # one process has added up the gradients of all steps until here
            p.grad = None


class ByCallback(ByLoss):
    """Adds the parameters in a callback, so the task's own code does not reveal it."""

    def __init__(self, callback: Callable[[ByLoss], None] = ByLoss.thaw) -> None:
        super().__init__()
        self.callback = callback

    def thaw(self) -> None:
        self.callback(self)


@pytest.mark.parametrize("pattern", [weft.Sharded(), weft.Pipeline(), weft.ParameterServer()], ids=lambda p: p.name)
@pytest.mark.parametrize(
    ("task", "says"),
    [
        (BySchedule(), r"BySchedule's schedule \(Thaws\) adds parameters to the optimizer after step 3 .*all parameters from the start"),
        (ByLoss(), "ByLoss.loss adds parameters to the optimizer during training .*all parameters from the start"),
    ],
    ids=["schedule", "loss"],
)  # fmt: skip
def test_patterns_with_fixed_parameters_reject_additions(task: weft.Task, says: str, pattern: Pattern) -> None:
    with pytest.raises(Incompatible, match=says):
        prepare(task, pattern, 2)


@pytest.mark.multiprocess
@pytest.mark.parametrize("task", [BySchedule, ByLoss])
def test_allreduce_with_added_parameters_equals_one_process(task: type[Regression], tmp_path: Path) -> None:
    got = final_parameters(weft.run(task(), run_dir=tmp_path / "run", **SETTINGS).run_dir)
    assert distance(got, train_reference(task(), steps=6, batch=24, run_seed=3)) < 1e-9


@pytest.mark.parametrize(
    ("pattern", "cluster", "says"),
    [
        ("ps", "inprocess", "ByCallback.loss needs self.kept, which is not set on workers"),
        pytest.param(
            "sharded",
            "local",
            "Step 4 adds a parameter group to ByCallback's optimizer",
            marks=pytest.mark.multiprocess,
        ),
    ],
)
def test_an_addition_missed_by_the_preflight_fails_with_its_cause(
    pattern: str, cluster: str, says: str, tmp_path: Path
) -> None:
    with pytest.raises(MemberFailed, match=says):
        weft.run(ByCallback(), pattern=pattern, cluster=cluster, run_dir=tmp_path / "run", **SETTINGS)
