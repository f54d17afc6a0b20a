"""A task that tests copy to one host's disk. It imports nothing from the tests, which other hosts do not have."""

import os
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(6, 12), nn.Linear(12, 6)

    def forward(self, x):
        return x + self.down(nn.functional.gelu(self.up(x)))


class Portable(weft.Task):
    """Trains slowly while the file ``brake`` exists, so that a run outlasts any fault. It must find ``needs``.

    On a host that has the file "full", it has memory for only four examples.
    """

    defaults = weft.Defaults(batch=24, steps=12, epochs=None)

    def __init__(self, brake: str = "", needs: str = ""):
        self.brake, self.needs = brake, needs

    def model(self):
        return nn.Sequential(*(Block() for _ in range(4)), nn.Linear(6, 1))

    def data(self):
        if self.needs:
            open(self.needs).close()
        x = torch.randn(280, 6, generator=torch.Generator().manual_seed(1))
        y = x[:, :1] * x[:, 1:2]
        return TensorDataset(x[:240], y[:240]), TensorDataset(x[240:], y[240:])

    def loss(self, model, batch):
        if os.path.exists("full") and model.training and len(batch[0]) > 4:
            raise MemoryError
        if os.path.exists(self.brake):
            time.sleep(0.2)
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.005, momentum=0.9)
