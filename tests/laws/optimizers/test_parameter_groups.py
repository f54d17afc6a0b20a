"""Optimizer parameter groups equal those of one process under every pattern.

A task may look parameters up by name, by position, or through its own reference to the model.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from tests.support.tasks import Stack
from torch import nn
from torch.utils.data import Dataset, Subset

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Pipeline, Sharded, Tensor
from weft.engine.pattern import Pattern
from weft.errors import TaskError
from weft.finished_run.difference import final_parameters
from weft.testing import kill

EQUAL = 1e-9
BATCH = 24

pytestmark = pytest.mark.full


class Grouped(Regression):
    """Chooses each parameter's group, and the way to look it up, at random."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        self.seed = seed

    def model(self) -> nn.Module:
        self.net = Stack()
        self.net.first.weight.rate = 0.001  # a custom attribute, which the optimizer must see under every pattern
        return self.net

    def data(self) -> tuple[Dataset, Dataset]:
        train, test = super().data()
        return Subset(train, range(BATCH)), test  # full-batch steps, so that a federated client matches too

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        given, kept = dict(params.named_parameters()), dict(self.net.named_parameters())
        assert list(given) == list(kept)
        groups: list[dict[str, Any]] = [
            {"params": [], "lr": lr, "weight_decay": decay} for lr in (0.02, 0.1) for decay in (0, 0.1)
        ]
        marked = []
        for place, name in enumerate(given):
            rng = random.Random(f"{self.seed} {name}")
            found = rng.choice([given[name], kept[name], params[place]])
            if rate := getattr(given[name], "rate", None):
                marked.append({"params": [found], "lr": rate})
            else:
                rng.choice(groups)["params"].append(found)
        return torch.optim.SGD([group for group in (*groups, *marked) if group["params"]])

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


class Named(Grouped):
    """Passes named parameters to the optimizer."""

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        named = list(params.named_parameters())
        return torch.optim.AdamW([{"params": named[::2], "lr": 0.01}, {"params": named[1::2], "weight_decay": 0.1}])


PATTERNS: dict[str, tuple[Pattern, int]] = {
    "sharded": (Sharded(), 2),
    "pipeline": (Pipeline(schedule="1f1b"), 2),
    "tensor": (Tensor(), 2),
    "ps": (ParameterServer(), 2),
    "allreduce": (AllReduce(), 2),
    "localsgd": (LocalSGD(every=1), 2),
    "federated": (Federated(clients=1), 1),
    "gossip": (Gossip(graph="complete"), 2),
    "tensor x pipeline": (Mesh(tensor=2, pipeline=2), 4),
    "two servers": (ParameterServer(servers=2), 2),
}


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> dict[str, torch.Tensor]:
    cluster = "local" if pattern.capabilities.splits_model else "inprocess"
    settings = {"dtype": "float64", "steps": 4, "batch": BATCH, "seed": 3, "cluster": cluster} | settings
    return final_parameters(weft.run(task, pattern=pattern, workers=workers, run_dir=path, **settings).run_dir)


@pytest.mark.parametrize(
    "pattern",
    [
        "ps",
        pytest.param("allreduce", marks=pytest.mark.unit),
        "localsgd",
        "federated",
        "gossip",
        "two servers",
        pytest.param("sharded", marks=pytest.mark.multiprocess),
        pytest.param("tensor x pipeline", marks=pytest.mark.multiprocess),
    ],
)
def test_groups_equal_those_of_one_process(tmp_path: Path, pattern: str) -> None:
    task = Grouped(list(PATTERNS).index(pattern))
    expected = train_reference(task, steps=4, batch=BATCH, run_seed=3)
    assert distance(train(tmp_path / "run", task, *PATTERNS[pattern]), expected) <= EQUAL


def test_several_servers_reject_a_saved_parameter_reference(tmp_path: Path) -> None:
    class Saved(Regression):
        def model(self) -> nn.Module:
            model = super().model()
            self.saved = list(model.parameters())
            return model

        def optimizer(self, params: Any) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.saved, lr=0.1)

    with pytest.raises(weft.MemberFailed, match="a parameter that it was not given.*servers=1"):
        train(tmp_path / "run", Saved(), *PATTERNS["two servers"])


@pytest.mark.multiprocess
def test_optimizer_with_named_parameters_resumes_under_another_pattern(tmp_path: Path) -> None:
    expected = train_reference(Named(), steps=4, batch=BATCH, run_seed=3)
    pattern, workers = PATTERNS["pipeline"]
    with pytest.raises(weft.MemberFailed):
        train(tmp_path / "run", Named(), pattern, workers, save_every=2, faults=[kill(rank=1, step=3)])
    weft.resume(tmp_path / "run", task=Named(), pattern=Sharded())
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class Marked(Regression):
    def model(self) -> nn.Module:
        model = super().model()
        model[0].weight.rate = 0.001
        return model

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD([{"params": [p], "lr": getattr(p, "rate", 0.1)} for p in params])


@pytest.mark.unit
def test_parameter_attributes_reach_the_optimizers_of_several_servers(tmp_path: Path) -> None:
    expected = train_reference(Marked(), steps=4, batch=BATCH, run_seed=3)
    assert distance(train(tmp_path, Marked(), *PATTERNS["two servers"]), expected) <= EQUAL


class KeptList(Grouped):
    """Optimizes the parameter list that it saved when it built the model."""

    def model(self) -> nn.Module:
        model = super().model()
        self.params = list(model.parameters())
        return model

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.params, lr=0.1)


@pytest.mark.parametrize("pattern", ["sharded", "pipeline", "tensor"])
def test_model_parallel_patterns_reject_saved_parameter_references(pattern: str) -> None:
    with pytest.raises(TaskError, match=r"not among the given params.*params.named_parameters\(\)"):
        prepare(KeptList(), *PATTERNS[pattern])
