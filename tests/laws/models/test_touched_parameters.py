"""Tasks that average, clamp or freeze parameters equal one process, or are rejected with the cause."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import distance, train_full_batch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, ParameterServer, Pipeline, Sharded
from weft.engine.pattern import Pattern
from weft.errors import WeftError
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.full

EXAMPLES, STEPS = 24, 6
EQUAL = 1e-9


class Assigning(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.data = p.data - group["lr"] * p.grad


class Flat(torch.optim.Optimizer):
    """Makes the parameters views of one flat tensor, and updates that tensor."""

    def __init__(self, params: Any, defaults: dict[str, Any]) -> None:
        super().__init__(params, defaults)
        self.held = [p for group in self.param_groups for p in group["params"]]
        self.flat = torch.cat([p.detach().flatten() for p in self.held])
        for p, part in zip(self.held, self.flat.split([p.numel() for p in self.held]), strict=True):
            p.data = part.view(p.shape)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.flat.sub_(self.defaults["lr"] * torch.cat([p.grad.flatten() for p in self.held]))


class Student(nn.Module):
    def __init__(self, kept: str) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))
        if kept == "average":
            self.average = AveragedModel(self.net)
        elif kept.startswith("teacher"):
            self.teacher = nn.Linear(4, 6)
            self.teacher.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)


class Task(weft.Task):
    def __init__(self, kept: str) -> None:
        self.kept = kept

    def model(self) -> nn.Module:
        torch.manual_seed(1)
        self.student = Student(self.kept)
        return self.student

    def data(self) -> tuple[Any, Any]:
        x = torch.randn(EXAMPLES, 4, generator=torch.Generator().manual_seed(0))
        pairs = list(zip(x, x.sum(1, keepdim=True), strict=True))
        return pairs, pairs[::4]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            self.write(model)
        if model.training and self.kept == "rate":
            for group in self.held.param_groups:
                group["lr"] *= 0.9
        return (model(batch[0]) - batch[1]).pow(2).mean()

    @torch.no_grad()
    def write(self, model: Any) -> None:
        if self.kept == "average":
            model.average.update_parameters(model.net)
        elif self.kept == "teacher":
            model.teacher.weight.lerp_(model.net[0].weight, 0.3)
        elif self.kept == "teacher assigned":
            model.teacher.weight.data = 0.7 * model.teacher.weight + 0.3 * model.net[0].weight
        elif self.kept == "teacher replaced":
            model.teacher = deepcopy(model.net[0]).requires_grad_(False)
        elif self.kept == "clamp":
            model.net[0].weight.clamp_(-0.2, 0.2)
        elif self.kept == "restore":  # like a loss at perturbed weights
            weight = model.net[0].weight
            before = weight.clone()
            weight.add_(0.1)
            weight.copy_(before)

    @torch.no_grad()
    def follow(self, *_: Any) -> None:
        student: Any = self.student
        student.teacher.weight.lerp_(student.net[0].weight, 0.3)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        if self.kept == "frozen":
            params = list(params)
            for p in params:
                p.requires_grad_(p.shape != (6,))
            params = [p for p in params if p.requires_grad]
        if self.kept == "assigning step":
            return Assigning(params, {"lr": 0.02})
        if self.kept == "teacher by a hook":
            optimizer = torch.optim.SGD(params, lr=0.02)
            optimizer.register_step_post_hook(self.follow)
            return optimizer
        if self.kept == "flat memory":
            return Flat(params, {"lr": 0.02})
        self.held = torch.optim.SGD(params, lr=0.02)
        return self.held


def one_process(kept: str) -> dict[str, Tensor]:
    return {name: t for name, t in train_full_batch(Task(kept), STEPS).items() if t.is_floating_point()}


PATTERNS: dict[str, tuple[Pattern, dict[str, Any]]] = {
    "allreduce": (AllReduce(), {"cluster": "inprocess"}),
    "localsgd": (LocalSGD(every=1), {"cluster": "inprocess"}),
    "gossip": (Gossip(graph="complete"), {"cluster": "inprocess"}),
    "ps": (ParameterServer(), {"cluster": "inprocess"}),
    "federated": (
        Federated(rounds=0, clients=2, local_steps=1, stack="off"),
        {"partition": "contiguous", "cluster": "inprocess"},
    ),
    "sharded": (Sharded(), {}),
    "pipeline": (Pipeline(), {}),
}
CHANGES = ("average", "teacher", "teacher assigned", "teacher replaced", "clamp")
CASES = (*CHANGES, "restore", "frozen", "assigning step", "flat memory", "teacher by a hook", "rate")
#: The cases that each pattern rejects because workers lack the parameters to write to, and the expected message.
REJECTED = {
    "localsgd": (("teacher by a hook",), "also writes to"),
    "gossip": (("teacher by a hook",), "also writes to"),
    "federated": (("teacher by a hook", "rate"), "also writes to|sets 'lr' of the optimizer"),
    "ps": (
        (*CHANGES, "flat memory", "teacher by a hook", "rate"),
        "needs self.held, which its optimizer|also writes to|writes to parameter .*, but the servers hold the parameters and would not see the change|optimizer assigns a new tensor to parameter",
    ),
    "sharded": (
        ("clamp", "restore", "assigning step", "flat memory", "teacher by a hook"),
        "also writes to|uses parameter|writes to parameter|assigns a new tensor to parameter|needs full parameters",
    ),
    "pipeline": (
        ("clamp", "frozen", "assigning step", "teacher by a hook", "rate"),
        "sets 'lr' of the optimizer|also writes to|has step hooks|writes to parameter|does not run block|freezes parameter|assigns a new tensor to parameter",
    ),
}


@pytest.mark.parametrize(
    ("name", "kept"),
    [
        *(
            pytest.param(
                "allreduce", kept, marks=pytest.mark.unit if kept in ("teacher assigned", "assigning step") else ()
            )
            for kept in CASES
        ),
        ("localsgd", "teacher replaced"),
        ("localsgd", "flat memory"),
        ("gossip", "clamp"),
        ("gossip", "assigning step"),
        ("ps", "frozen"),
        ("ps", "assigning step"),
        ("federated", "average"),
        ("federated", "flat memory"),
        pytest.param("sharded", "frozen", marks=pytest.mark.multiprocess),
    ],
)
def test_equals_one_process(tmp_path: Path, name: str, kept: str) -> None:
    pattern, more = PATTERNS[name]
    given: dict[str, Any] = {"workers": 2, "batch": EXAMPLES, "steps": STEPS, "dtype": "float64"} | more
    weft.run(Task(kept), pattern=pattern, run_dir=tmp_path, **given)
    assert distance(final_parameters(tmp_path), one_process(kept)) <= EQUAL


@pytest.mark.unit
@pytest.mark.parametrize(("name", "kept"), [(name, kept) for name, (cases, _) in REJECTED.items() for kept in cases])
def test_is_rejected_before_training(name: str, kept: str) -> None:
    with pytest.raises(WeftError, match=REJECTED[name][1]):
        prepare(Task(kept), PATTERNS[name][0], workers=2)
