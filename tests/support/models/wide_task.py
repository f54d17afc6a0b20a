"""A task of any size whose batch is the whole data set. It imports nothing from the tests, so it runs on any host."""

import os
import time
from pathlib import Path

import psutil
import torch
from torch import nn

import weft


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.up = nn.Linear(width, width)
        self.down = nn.Linear(width, width)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Wide(weft.Task):
    """The constructor, ``optimizer`` and ``loss`` log their process's memory in the folder ``gates``.

    Each then blocks while a file named "init", "optimizer" or "loss", respectively, exists there.
    """

    defaults = weft.Defaults(batch=4, steps=4, epochs=None)

    def __init__(self, width: int = 512, gates: str = "", frozen: bool = False):
        self.width = width
        self.gates = gates
        self.frozen = frozen
        self.gate("init")

    def gate(self, name):
        if self.gates:
            memory = psutil.Process().memory_info()
            with Path(self.gates, f"{name}-{os.getpid()}").open("a") as file:
                print(memory.rss - memory.shared, file=file)
            while Path(self.gates, name).exists():
                time.sleep(0.05)

    def model(self):
        torch.manual_seed(0)
        model = nn.Sequential(*(Block(self.width) for _ in range(4)))
        for p in model.parameters():
            p.requires_grad = p.dim() == 1 or not self.frozen
        return model

    def data(self):
        rows = list(torch.randn(4, self.width, generator=torch.Generator().manual_seed(1)))
        return rows, rows

    def loss(self, model, batch):
        self.gate("loss")
        return model(batch).square().mean()

    def optimizer(self, params):
        self.gate("optimizer")
        return torch.optim.SGD(params, lr=0.01, momentum=0.9)


def train_plainly(task, steps):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, torch.stack(task.data()[0])).backward()
        optimizer.step()
    return dict(model.state_dict())
