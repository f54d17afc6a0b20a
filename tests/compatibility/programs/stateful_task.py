"""A task whose loss depends on its declared state, which differs between workers.

Each step waits for the number of seconds in the variable STEP_S, so that a peer has time to join.
"""

import os
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft


class Stateful(weft.Task):
    defaults = weft.Defaults(batch=16)

    def __init__(self):
        self.updates = 0
        self.mean_target = torch.zeros(1, dtype=torch.float64)

    def model(self):
        return nn.Linear(8, 1)

    def data(self):
        x = torch.arange(120 * 8, dtype=torch.float64).square().sin().view(120, 8)
        y = x[:, :2].sum(1, keepdim=True) + 1
        return TensorDataset(x[:100], y[:100]), TensorDataset(x[100:], y[100:])

    def loss(self, model, batch):
        x, y = batch
        loss = nn.functional.mse_loss(model(x), y - self.mean_target + self.updates / 100)
        if model.training:
            self.mean_target = self.mean_target.lerp(y.mean(0), 0.01)
        return loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01, momentum=0.9)

    def after_update(self, model):
        self.updates += 1
        time.sleep(float(os.environ.get("STEP_S", 0)))

    def state_dict(self):
        return {"updates": self.updates, "mean_target": self.mean_target}

    def load_state_dict(self, state):
        self.updates = state["updates"]
        self.mean_target = state["mean_target"]
