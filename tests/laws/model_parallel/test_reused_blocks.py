"""Models that reuse blocks under nested reentrant and non-reentrant activation checkpoints.

A model-parallel run equals one process, or is rejected before training.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression, distance, train_reference
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import weft
from weft import Pipeline, Sharded
from weft.engine.pattern import Pattern
from weft.errors import TaskError
from weft.finished_run.difference import final_parameters

EQUAL = 1e-9
NETS = 8  # random subnetworks per model, so that one run covers them all

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("split_finely")]


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(6, 9), nn.Linear(9, 6)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(torch.tanh(self.up(x)))


#: A checkpointing mode, with a block index or a nested sequence of steps.
Step = tuple[str, "int | Sequence[Step]"]


def sample_steps(rng: random.Random, depth: int = 2) -> list[Step]:
    def what() -> int | Sequence[Step]:
        return sample_steps(rng, depth - 1) if depth and rng.random() < 0.4 else rng.randrange(2)

    return [(rng.choice(["plain", "reentrant", "reentrant", "saved"]), what()) for _ in range(rng.randint(2, 3))]


class Net(nn.Module):
    """Calls two blocks in a seeded random sequence."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.steps = sample_steps(random.Random(seed))
        self.first, self.blocks, self.last = nn.Linear(6, 6), nn.ModuleList([Block(), Block()]), nn.Linear(6, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.run_steps(self.first(x), self.steps))

    def run_steps(self, x: Tensor, steps: Sequence[Step]) -> Tensor:
        for how, what in steps:

            def run(x: Tensor, what: int | Sequence[Step] = what) -> Tensor:
                return self.blocks[what](x) if isinstance(what, int) else self.run_steps(x, what)

            x = run(x) if how == "plain" else checkpoint(run, x, use_reentrant=how == "reentrant")
        return x


class Nets(nn.ModuleList):
    def forward(self, x: Tensor) -> Tensor:
        return sum(net(x) for net in self)


class Reused(Regression):
    def model(self) -> nn.Module:
        return Nets(Net(seed) for seed in range(NETS))

    def blocks(self, model: Any) -> list[nn.Module]:
        return [block for net in model for block in net.blocks]

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-3, momentum=0.9)


class Boxed(Reused):
    """The model returns a custom object, in which torch cannot find the tensor."""

    def model(self) -> nn.Module:
        class Box:
            def __init__(self, made: Tensor) -> None:
                self.made = made

        class Returns(Nets):
            def forward(self, x: Tensor) -> Any:
                return Box(super().forward(x))

        return Returns(Net(seed) for seed in range(NETS))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(lambda x: model(x).made, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "pattern"),
    [(Boxed, Sharded()), (Reused, Sharded(accumulate=3, reshard=False))],
    ids=["opaque output", "accumulated and kept gathered"],
)
def test_reused_checkpointed_blocks_equal_one_process(tmp_path: Path, task: type[weft.Task], pattern: Pattern) -> None:
    settings: dict[str, Any] = {"dtype": "float64", "steps": 3, "batch": 24, "seed": 3, "cluster": "local"}
    run = weft.run(task(), pattern=pattern, workers=2, run_dir=tmp_path / "run", **settings)
    expected = train_reference(task(), steps=3, batch=24, run_seed=3)
    assert distance(final_parameters(run.run_dir), expected) <= EQUAL


def test_pipeline_rejects_reused_blocks_before_training() -> None:
    with pytest.raises(TaskError, match="cannot be split into 2 stages.*checkpoint"):
        prepare(Reused(), Pipeline(), workers=2)
