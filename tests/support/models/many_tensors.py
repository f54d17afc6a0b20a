"""A tiny task for runs with many workers. It imports nothing from the tests, so that other hosts can run it."""

import os
import time
import traceback
from pathlib import Path

import torch
from torch import nn

import weft


def is_in_preflight():
    return any(frame.name == "preflight" for frame in traceback.extract_stack())


class Block(nn.Module):
    def __init__(self, tensors):
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(32, 2) / 100 for _ in range(tensors))

    def forward(self, x):
        return x + torch.tanh(x * torch.stack(list(self.weights)).sum((0, 2)))


class ManyTensors(weft.Task):
    """Training pauses after two steps while ``gate`` exists. Each process that continues creates a file in ``seen``."""

    def __init__(self, tensors: int = 2, gate: str = "", seen: str = ""):
        self.tensors = tensors
        self.gate = gate
        self.seen = seen

    def model(self):
        return nn.Sequential(Block(self.tensors // 2), Block(self.tensors // 2))

    def data(self):
        rows = list(torch.randn(960, 32))
        return rows, rows[:96]

    def loss(self, model, batch):
        while os.path.exists(self.gate) and self.progress.step >= 2 and not is_in_preflight():
            time.sleep(0.5)
        if self.seen and self.progress.step >= 2 and torch.is_grad_enabled():
            Path(self.seen, str(os.getpid())).touch()
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.Adam(params)
