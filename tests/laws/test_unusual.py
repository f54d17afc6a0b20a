"""Layouts that take a model apart equal one process also on models and tasks that are not of the usual form."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Regression, distance, train_plainly
from tests.support.tasks import Residual, Stack
from tests.support.tiers import rest_soak
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft import AllReduce, Pipeline, Sharded
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.base import Pattern
from weft.testing import raise_error

EQUAL = 1e-9
CLASSES = 100

pytestmark = pytest.mark.multiprocess


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> weft.RunResult:
    settings = {"dtype": "float64", "steps": 6, "batch": 24, "seed": 3, "cluster": "local"} | settings
    return weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)


class Stacked(Regression):
    def __init__(self) -> None:
        super().__init__("adamw")

    def model(self) -> nn.Module:
        return Stack()


class Declared(Regression):
    """Children without a list round them, in another order than they compute in."""

    def model(self) -> nn.Module:
        class Net(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.last, self.second, self.first = nn.Linear(8, 1), nn.Linear(7, 8), nn.Linear(6, 7)

            def forward(self, x: Tensor) -> Tensor:
                return self.last(torch.tanh(self.second(torch.tanh(self.first(x)))))

        return Net()


class Experts(nn.Module):
    """Each example goes to one of two, of the same size; few batches have examples for the third."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.ModuleList([nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 6)])

    def forward(self, x: Tensor) -> Tensor:
        goes_to = (x[:, 0] > 0).long() + (x[:, 0] > 1.5).long()
        for k, expert in enumerate(self.experts):
            if len(where := (goes_to == k).nonzero()[:, 0]):
                x = x.index_add(0, where, torch.tanh(expert(x[where])))
        return x


class Mixture(Stacked):
    """By AdamW, whose weight decay moves what has zeros in place of no gradient."""

    def model(self) -> nn.Module:
        return Stack(Experts)


class Twins(Regression):
    """Two blocks have one weight; the learning rate is a tensor."""

    def model(self) -> nn.Module:
        model = Stack()
        model.blocks[2].up.weight = model.blocks[0].up.weight
        return model

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=torch.tensor(0.01))

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class Positions(Regression):
    """Made where the activations are, of their shape and type, between the last blocks."""

    def model(self) -> nn.Module:
        class Net(Stack):
            def forward(self, x: Tensor) -> Tensor:
                x = self.first(x)
                for block in self.blocks[:3]:
                    x = block(x)
                places = torch.arange(x.shape[1], device=x.device).to(x) / 10 + torch.ones_like(x)
                x = self.blocks[3](x)
                return self.out(x * places + x.new_full((6,), 0.5) + torch.eye(6).type_as(x)[0])

        return Net()


class Labelled(weft.Task):
    """So many classes that the head is worth cutting. ``kind``: of the loss."""

    defaults = weft.Defaults(batch=24, steps=6, epochs=None)

    def __init__(self, kind: str) -> None:
        self.kind = kind

    def data(self) -> tuple[Dataset, Dataset]:
        x = torch.randn(240, 6)
        y = (x[:, 0] * 20).long().remainder(CLASSES)
        return TensorDataset(x[:211], y[:211]), TensorDataset(x[211:], y[211:])

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, CLASSES))

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        scores, labels = model(batch[0]), batch[1]
        if self.kind == "squares":
            return F.mse_loss(scores, F.one_hot(labels, CLASSES).to(scores))
        found = scores.log_softmax(-1)
        usual = F.nll_loss(found, labels)
        return usual + 0.1 * (found.exp() * found).sum(-1).mean() if self.kind == "entropy" else usual


class OtherFields(Regression):
    """Held-out examples have one more."""

    def data(self) -> tuple[Dataset, Dataset]:
        train, test = super().data()
        return train, TensorDataset(*test[:], torch.zeros(len(test)))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x), y)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y, _ = batch
        return {"loss": (F.mse_loss(model(x), y, reduction="sum"), len(x))}


T2 = (weft.Tensor(), 2)
UNUSUAL: dict[str, tuple[weft.Task, tuple[Pattern, int], dict[str, Any]]] = {
    "experts, sharded": (Mixture(), (Sharded(), 2), {}),
    "one weight in two blocks, tensor": (Twins(), T2, {"save_every": 3}),
    "an entropy, tensor": (Labelled("entropy"), T2, {}),
    "squares of many, tensor": (Labelled("squares"), T2, {}),
    "positions, pipeline": (Positions(), (Pipeline(schedule="interleaved-1f1b"), 2), {}),
    "declared in another order, pipeline": (Declared(), (Pipeline(schedule="1f1b"), 2), {}),
    "no examples left, pipeline": (OtherFields(), (Pipeline(schedule="1f1b", microbatches=20), 2), {"batch": 26, "steps": 18}),
    "the usual loss, tensor": (Labelled("usual"), T2, {}),
    "no examples left, sharded": (OtherFields(), (Sharded(), 4), {"batch": 26, "steps": 18}),
}  # fmt: skip


@pytest.mark.parametrize("name", UNUSUAL)
def test_equals_one_process(tmp_path: Path, name: str) -> None:
    task, layout, settings = UNUSUAL[name]
    train(tmp_path / "run", task, *layout, **settings)
    length = {name: value for name, value in settings.items() if name != "save_every"}
    truth = train_plainly(task, **{"steps": 6, "batch": 24, "run_seed": 3} | length)
    assert distance(final_parameters(tmp_path / "run"), truth) <= EQUAL


class Chosen(Stacked):
    """Which blocks run follows from the examples."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how

    def model(self) -> nn.Module:
        how = self.how

        class Net(Stack):
            def forward(self, x: Tensor) -> Tensor:
                first = int(x.sum() > 0)
                order = [first, 1 - first, 2, 3] if how == "order" else [first, 2 + first]
                x = self.first(x)
                for k in order:
                    x = self.blocks[k](x)
                return self.out(x)

        return Net()


@pytest.mark.parametrize("how", rest_soak(["order", "some"]))
def test_workers_that_gather_other_blocks_are_told_and_no_step_is_made(tmp_path: Path, how: str) -> None:
    """Blocks of one size: what each gathers would fit the other's."""
    with pytest.raises(
        MemberFailed, match="must run the same blocks in each step. Move random or data-dependent choices"
    ):
        train(tmp_path / "run", Chosen(how), Sharded(), 2, steps=20)


# -- random numbers of Python's and numpy's


class Shaken(Dataset):
    def __init__(self, of: Dataset) -> None:
        self.of = of

    def __len__(self) -> int:
        return len(self.of)  # type: ignore[arg-type]

    def __getitem__(self, k: int) -> tuple[Tensor, Tensor]:
        x, y = self.of[k]
        return x + 0.3 * torch.from_numpy(np.random.randn(6)).to(x), y


class Skipping(Residual):
    def forward(self, x: Tensor) -> Tensor:
        return x if self.training and random.random() < 0.4 else super().forward(x)


class Drawing(Regression):
    """From numpy in the dataset and the loss, from Python in the blocks, from torch in evaluation."""

    def data(self) -> tuple[Dataset, Dataset]:
        train, test = super().data()
        return Shaken(train), test

    def model(self) -> nn.Module:
        return Stack(Skipping)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        kept = torch.from_numpy(np.random.rand(*x.shape) < 0.8).to(x)
        return ((model(x * kept) - y) ** 2 * kept.mean(1, keepdim=True)).mean()

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        x, y = batch
        kept = (torch.rand_like(x) < 0.8).to(x)
        return {"loss": (((model(x * kept) - y) ** 2 * kept.mean(1, keepdim=True)).sum(), len(x))}


def test_stages_draw_the_same_however_many_a_worker_has(tmp_path: Path) -> None:
    one = train(tmp_path / "one", Drawing(), Pipeline(schedule="1f1b", microbatches=4), 2)
    several = train(tmp_path / "several", Drawing(), Pipeline(schedule="interleaved-1f1b", microbatches=4), 2)
    assert distance(final_parameters(tmp_path / "several"), final_parameters(tmp_path / "one")) <= EQUAL
    assert several.loss == pytest.approx(one.loss, rel=EQUAL)


def test_parts_of_a_model_draw_the_same_after_workers_that_did_not(tmp_path: Path) -> None:
    """Two workers with a share each leave two states; those that have one share go on as one worker does."""
    ends = []
    for k, pattern in enumerate([AllReduce(), weft.Tensor()]):
        with pytest.raises(MemberFailed, match="Raised by the injected"):
            train(tmp_path / f"{k}", Drawing(), AllReduce(), 2, save_every=3, faults=[raise_error(rank=0, step=5)])
        weft.resume(tmp_path / f"{k}", task=Drawing(), pattern=pattern, workers=k + 1)
        ends.append(final_parameters(tmp_path / f"{k}"))
    assert distance(*ends) <= EQUAL
