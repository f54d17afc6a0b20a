"""A task whose frozen layer is large enough to be stored apart from the checkpoints."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft


class Frozen(weft.Task):
    defaults = weft.Defaults(batch=16)

    def model(self):
        base = nn.Linear(96, 96)
        # A resume must read these values from the checkpoint, because the run's seed does not determine them.
        generator = torch.Generator()
        generator.seed()
        nn.init.uniform_(base.weight, -0.1, 0.1, generator=generator)
        return nn.Sequential(base.requires_grad_(False), nn.Tanh(), nn.Linear(96, 1))

    def data(self):
        x = torch.arange(120 * 96, dtype=torch.float64).square().sin().view(120, 96)
        y = x[:, :2].sum(1, keepdim=True)
        return TensorDataset(x[:100], y[:100]), TensorDataset(x[100:], y[100:])

    def loss(self, model, batch):
        x, y = batch
        return nn.functional.mse_loss(model(x), y)

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01, momentum=0.9)
