"""A task with a small embedding table that the parameter servers nevertheless build, save and load in slices."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import weft

ROWS = 4200  # more than the preflight builds


class Tables(weft.Task):
    defaults = weft.Defaults(batch=16)

    def model(self):
        # All tables are sliced once those that model() constructs exceed 16 MiB. This one is never stored.
        nn.Embedding(1 << 20, 8, sparse=True)
        return nn.Sequential(nn.Embedding(ROWS, 2, sparse=True), nn.Linear(2, 1))

    def data(self):
        # Each ID recurs in every epoch, so the result depends on the stored optimizer state of both servers.
        ids = torch.arange(0, ROWS, ROWS // 20).repeat(6)
        y = ids.double().sin().unsqueeze(1)
        return TensorDataset(ids[:100], y[:100]), TensorDataset(ids[100:], y[100:])

    def loss(self, model, batch):
        ids, y = batch
        return nn.functional.mse_loss(model(ids), y)

    def optimizer(self, params):
        table, *others = params
        return [torch.optim.SparseAdam([table], lr=0.01), torch.optim.Adam(others, lr=0.01)]
