"""A task for private runs."""

from __future__ import annotations

from tests.support.reference import Regression
from torch import nn


class Flat(Regression):
    """Its gradient is zero and its parameters start at zero, so they end up as pure noise."""

    def model(self):
        model = nn.Linear(6, 4000, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, model, batch):
        return 0 * model(batch[0]).mean()

    def schedule(self, optimizer, total_steps):
        return None
