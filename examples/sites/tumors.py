"""Logistic regression on a hospital's CSV file of tumor measurements. docs/sites.md trains it at three hospitals."""

from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import weft
from weft.data import Column, Schema, Shards

#: The typical value and the spread of each column. No site can compute pooled statistics, so all use these constants.
SCALES = {
    "worst radius": (16, 5),
    "worst texture": (26, 6),
    "worst smoothness": (0.13, 0.02),
    "worst concave points": (0.11, 0.07),
    "worst symmetry": (0.29, 0.06),
    "radius error": (0.41, 0.3),
}


def read(path, schema):
    """Return a table's scaled features (records, columns) and labels (records,)."""
    columns = Shards(path, schema=schema).read()
    features = np.stack([(columns[name] - typical) / spread for name, (typical, spread) in SCALES.items()], 1)
    return torch.tensor(features).float(), torch.tensor(columns["diagnosis"]).float()


@dataclass
class Tumors(weft.Task):
    defaults = weft.Defaults(batch=16)
    # Every site's file must have these columns, in any order. A category is read as its index, so malignant is 1.
    schema = Schema({**dict.fromkeys(SCALES, float), "diagnosis": Column(categories=["benign", "malignant"])})
    shared_attributes = weft.Shared("SCALES")  # a site with other values cannot take part

    csv: str = "*.csv"  # a site names its own file; a simulation reads all of them, in the order of their names

    def model(self):
        return torch.nn.Linear(len(SCALES), 1)

    def data(self):
        tables = [read(path, self.schema) for path in Shards(self.csv).files()]
        x, y = (torch.cat(parts) for parts in zip(*tables))
        owners = torch.cat([torch.full_like(labels, k) for k, (_, labels) in enumerate(tables)])
        is_validation = torch.cat([torch.arange(len(labels)) % 5 == 0 for _, labels in tables])
        self.owners = owners[~is_validation]
        return TensorDataset(x[~is_validation], y[~is_validation]), TensorDataset(x[is_validation], y[is_validation])

    def client_of(self, index):  # only a simulation needs this
        return int(self.owners[index])

    def loss(self, model, batch):
        x, y = batch
        return F.binary_cross_entropy_with_logits(model(x).squeeze(1), y)

    def evaluate(self, model, batch):
        x, y = batch
        return {"accuracy": (((model(x).squeeze(1) > 0) == y).sum(), len(y))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)
