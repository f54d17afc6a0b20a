"""A task whose validation loss is lowest at step 20, because each step adds 1 to its only weight."""

import time
from dataclasses import dataclass
from pathlib import Path

import torch

import weft


@dataclass
class Overshooting(weft.Task):
    """Trains slowly while the file ``brake`` exists. The model has ``ballast`` more bytes."""

    brake: str = ""
    ballast: int = 4

    def model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        model.register_buffer("ballast", torch.zeros(self.ballast // 4))
        return model

    def data(self):
        pairs = [(torch.ones(1), torch.tensor(index % 2)) for index in range(240)]
        return pairs, pairs[:12]

    def loss(self, model, batch):
        output = model(batch[0])
        if not model.training:
            return (output - 20).square().mean()
        if self.brake and Path(self.brake).exists() and model.weight.item() > 0:
            time.sleep(1.5)
        return -output.mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1.0)
