"""Model-parallel patterns equal one process on unusual models and tasks."""

from __future__ import annotations

import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tests.support.reference import Regression, distance, train_reference
from tests.support.tasks import Residual, Stack
from tests.support.tiers import rest_soak
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft import AllReduce, Pipeline, Sharded
from weft.engine.pattern import Pattern
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

EQUAL = 1e-9
CLASSES = 100

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]


def train(path: Path, task: weft.Task, pattern: Pattern, workers: int, **settings: Any) -> weft.RunResult:
    settings = {"dtype": "float64", "steps": 6, "batch": 24, "seed": 3, "cluster": "local"} | settings
    return weft.run(task, workers=workers, pattern=pattern, run_dir=path, **settings)


class Stacked(Regression):
    def __init__(self) -> None:
        super().__init__("adamw")

    def model(self) -> nn.Module:
        return Stack()


class OutOfOrder(Regression):
    """The layers are not in a container, and are registered in a different order than they run."""

    def model(self) -> nn.Module:
        class Net(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.last, self.second, self.first = nn.Linear(8, 1), nn.Linear(7, 8), nn.Linear(6, 7)

            def forward(self, x: Tensor) -> Tensor:
                return self.last(torch.tanh(self.second(torch.tanh(self.first(x)))))

        return Net()


class Experts(nn.Module):
    """Routes each example to one of three experts of equal size. Few batches use the third."""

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
    """Uses AdamW, whose weight decay would change an unused expert if its missing gradient became zero."""

    def model(self) -> nn.Module:
        return Stack(Experts)


class TiedBlocks(Regression):
    """Two blocks share a weight, and the learning rate is a tensor."""

    def model(self) -> nn.Module:
        model = Stack()
        model.blocks[2].up.weight = model.blocks[0].up.weight
        return model

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(params, lr=torch.tensor(0.01))

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class Positions(Regression):
    """Creates tensors from the device, shape and dtype of the activations between the last blocks."""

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


class ManyClasses(weft.Task):
    """Has enough classes for the head to be sharded. ``kind`` selects the loss."""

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
    """Validation examples have one more field than training examples."""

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
    "one weight in two blocks, tensor": (TiedBlocks(), T2, {"save_every": 3}),
    "an entropy, tensor": (ManyClasses("entropy"), T2, {}),
    "squares of many, tensor": (ManyClasses("squares"), T2, {}),
    "positions, pipeline": (Positions(), (Pipeline(schedule="interleaved-1f1b"), 2), {}),
    "declared in another order, pipeline": (OutOfOrder(), (Pipeline(schedule="1f1b"), 2), {}),
    "no examples left, pipeline": (OtherFields(), (Pipeline(schedule="1f1b", microbatches=20), 2), {"batch": 26, "steps": 18}),
    "the usual loss, tensor": (ManyClasses("usual"), T2, {}),
    "no examples left, sharded": (OtherFields(), (Sharded(), 4), {"batch": 26, "steps": 18}),
}  # fmt: skip


@pytest.mark.parametrize("name", UNUSUAL)
def test_equals_one_process(tmp_path: Path, name: str) -> None:
    task, layout, settings = UNUSUAL[name]
    train(tmp_path / "run", task, *layout, **settings)
    length = {name: value for name, value in settings.items() if name != "save_every"}
    expected = train_reference(task, **{"steps": 6, "batch": 24, "run_seed": 3} | length)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class DynamicBlocks(Stacked):
    """The input determines which blocks run, or their order."""

    depends_on_batch_division = True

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
def test_workers_may_gather_different_blocks(tmp_path: Path, how: str) -> None:
    """The blocks have equal sizes, so mismatched all-gathers would succeed silently."""
    for pattern in (Sharded(), weft.AllReduce()):
        train(tmp_path / pattern.name, DynamicBlocks(how), pattern, 2, steps=20)
    assert distance(final_parameters(tmp_path / "sharded"), final_parameters(tmp_path / "allreduce")) <= EQUAL


# -- random numbers from Python and NumPy


class NoisyDataset(Dataset):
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


class Stochastic(Regression):
    """Samples from NumPy in the dataset and the loss, from Python in the blocks, and from torch in evaluation."""

    def data(self) -> tuple[Dataset, Dataset]:
        train, test = super().data()
        return NoisyDataset(train), test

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


def test_random_numbers_do_not_depend_on_stages_per_worker(tmp_path: Path) -> None:
    one = train(tmp_path / "one", Stochastic(), Pipeline(schedule="1f1b", microbatches=4), 2)
    several = train(tmp_path / "several", Stochastic(), Pipeline(schedule="interleaved-1f1b", microbatches=4), 2)
    assert distance(final_parameters(tmp_path / "several"), final_parameters(tmp_path / "one")) <= EQUAL
    assert several.loss == pytest.approx(one.loss, rel=EQUAL)


def test_tensor_parallel_ranks_share_random_state_after_resuming_allreduce(tmp_path: Path) -> None:
    """The checkpoint has two random states. Ranks that share a local batch must continue like a single worker."""
    ends = []
    for k, pattern in enumerate([AllReduce(), weft.Tensor()]):
        with pytest.raises(MemberFailed, match="Raised by the injected"):
            train(tmp_path / f"{k}", Stochastic(), AllReduce(), 2, save_every=3, faults=[raise_error(rank=0, step=5)])
        weft.resume(tmp_path / f"{k}", task=Stochastic(), pattern=pattern, workers=k + 1)
        ends.append(final_parameters(tmp_path / f"{k}"))
    assert distance(*ends) <= EQUAL
