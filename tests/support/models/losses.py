"""Tasks whose losses depend on the batch in different ways."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from tests.support.reference import Regression
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset


class Summed(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.mse_loss(model(batch[0]), batch[1], reduction="sum")


class Weighted(Regression):
    """A weighted mean, like cross entropy with padding or class weights."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        weights = self.weights(x)
        return ((model(x) - y).pow(2)[:, 0] * weights).sum() / weights.sum()

    def weights(self, x: Tensor) -> Tensor:
        return 1 + 5 * (x[:, 0] > 0).float()


class RareClass(Regression):
    """One example in a hundred is of the class that weighs more."""

    weight = torch.tensor([1.0, 50.0])

    def model(self) -> nn.Module:
        return nn.Linear(6, 2)

    def data(self) -> tuple[Any, Any]:
        x, y = torch.randn(1000, 6), torch.zeros(1000, dtype=torch.long)
        y[[40, 300]] = 1
        return TensorDataset(x, y), TensorDataset(x, y)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.cross_entropy(model(batch[0]), batch[1], self.weight.to(batch[0]))


class DividedByExamples(RareClass):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return F.cross_entropy(model(x), y, self.weight.to(x), reduction="sum") / len(y)


class Augmented(Regression):
    """The dataset adds random noise to each example."""

    def data(self) -> tuple[Any, Any]:
        class Shaken(Dataset[Any]):
            def __len__(self) -> int:
                return len(train)

            def __getitem__(self, index: int) -> Any:
                x, y = train[index]
                return x + torch.randn(6) + float(np.random.randn()), y

        train, test = super().data()
        return Shaken(), test


class Noisy(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.mse_loss(model(batch[0] + torch.randn_like(batch[0])), batch[1])


class Dropping(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(), nn.Linear(16, 1))


class WeightedAndTold(Weighted):
    def num_examples(self, batch: Any) -> float:
        return float(self.weights(batch[0]).sum())


class RareClassTold(RareClass):
    def num_examples(self, batch: Any) -> float:
        return float(self.weight[batch[1]].sum())


class RareClassByHand(RareClass):
    def data(self) -> tuple[Any, Any]:
        train, test = super().data()
        return Subset(train, range(30, 900)), test

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        weights = self.weight.to(batch[0])[batch[1]]
        return (F.cross_entropy(model(batch[0]), batch[1], reduction="none") * weights).sum() / weights.sum()


class RareClassByHandInAList(RareClassByHand):
    """The dataset does not expose its targets."""

    def data(self) -> tuple[Any, Any]:
        x, y = RareClass.data(self)[0].tensors
        examples = [{"seen": a, "kind": b} for a, b in zip(x, y, strict=True)]
        return examples, examples[::9]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, (batch["seen"], batch["kind"]))


class RarelyIgnored(RareClass):
    """In two examples, one of the four targets is ignored."""

    def data(self) -> tuple[Any, Any]:
        train, _ = super().data()
        x, y = train.tensors
        return TensorDataset(x, torch.stack([torch.zeros_like(y)] * 3 + [-100 * y], 1)), None

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.cross_entropy(model(batch[0])[:, :, None].expand(-1, -1, 4), batch[1])


class Boxes(Regression):
    """Like a detection loss: the background contributes too, and the sum is divided by the number of boxes."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.mse_loss(model(batch[0]), batch[1], reduction="sum") / max(1, self.num_examples(batch))

    def num_examples(self, batch: Any) -> int:
        return int((batch[0][:, 0] > 0.5).sum())


class Contrastive(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        found = model(batch[0])
        return F.cross_entropy(-(found - found.T).abs(), torch.arange(len(found)))


class Disturbed(Regression):
    """Sharpness-aware: the gradient is taken at parameters perturbed along the batch's gradient."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        loss = F.mse_loss(model(x), y)
        if not model.training:
            return loss
        named = dict(model.named_parameters())
        grads = torch.autograd.grad(loss, list(named.values()))
        length = torch.sqrt(sum(g.pow(2).sum() for g in grads))
        moved = {name: p + 0.05 * g / length for (name, p), g in zip(named.items(), grads, strict=True)}
        return F.mse_loss(torch.func.functional_call(model, moved, (x,)), y)


class Balanced(Regression):
    """Divided by its own value, so that it is always 1."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = F.mse_loss(model(batch[0]), batch[1])
        return loss / loss.detach()


class Centred(Regression):
    """Pulls the outputs toward their running mean, which is stored in a buffer."""

    def model(self) -> nn.Module:
        model = super().model()
        model.register_buffer("centre", torch.zeros(1))
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        found = model(batch[0])
        if model.training:
            model.centre.lerp_(found.detach().mean(0), 0.1)
        return F.mse_loss(found, batch[1]) + (found - model.centre).pow(2).mean()
