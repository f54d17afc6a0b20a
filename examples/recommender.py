"""A recommender with sparse embedding tables, measured by the AUC. Requires the `examples` extra.

    weft run examples/recommender.py --workers 2
    weft run examples/recommender.py --workers 2 --data ratings.csv

The table has MovieLens's columns userId, movieId and rating, and the model predicts whether a rating is at least 4.
Without --data, the ratings are generated.
"""

import math
from functools import cached_property
from typing import Annotated

import numpy as np
import torch
import torch.nn.functional as F
from sklearn.metrics import roc_auc_score
from torch import nn

import weft
from weft.data import Schema, Shards


class Scorer(nn.Module):
    """Matrix factorization, plus an MLP over the same vectors."""

    def __init__(self, num_users, num_items, dim):
        super().__init__()
        # With sparse=True, a gradient holds only the rows that the batch uses.
        self.tables = nn.ModuleList(nn.Embedding(rows, dim, sparse=True) for rows in (num_users, num_items))
        self.mlp = nn.Sequential(nn.Linear(2 * dim, 32), nn.ReLU(), nn.Linear(32, 1))
        for table in self.tables:
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, users, items):
        user = self.tables[0](users)
        item = self.tables[1](items)
        return (user * item).sum(1) + self.mlp(torch.cat([user, item], 1)).squeeze(1)


class Recommender(weft.Task):
    defaults = weft.Defaults(batch=512, epochs=3)
    metric_goals = {"auc": "max"}

    def __init__(
        self,
        data: Annotated[str, "a table with the columns userId, movieId and rating; default: generated ratings"] = "",
        dim: int = 16,
        lr: float = 1e-2,
    ):
        self.file = data
        self.dim = dim
        self.lr = lr

    @cached_property
    def ratings(self):
        if not self.file:
            return generate_ratings()
        return Shards(self.file, schema=Schema({"userId": str, "movieId": str, "rating": float})).read()

    def model(self):
        return Scorer(len(set(self.ratings["userId"])), len(set(self.ratings["movieId"])), self.dim)

    def data(self):
        # The tables have one row per ID, in sorted order.
        _, users = np.unique(self.ratings["userId"], return_inverse=True)
        _, items = np.unique(self.ratings["movieId"], return_inverse=True)
        liked = torch.tensor(self.ratings["rating"] >= 4).float()
        examples = torch.utils.data.TensorDataset(torch.tensor(users), torch.tensor(items), liked)
        return tuple(torch.utils.data.random_split(examples, [0.9, 0.1], torch.Generator().manual_seed(0)))

    def loss(self, model, batch):
        users, items, liked = batch
        return F.binary_cross_entropy_with_logits(model(users, items), liked)

    def evaluate(self, model, batch):
        users, items, liked = batch
        return {"scores": weft.PerExample(model(users, items)), "liked": weft.PerExample(liked)}

    def summarise(self, totals):
        has_both_classes = len(totals["liked"].unique()) == 2
        return {"auc": roc_auc_score(totals["liked"], totals["scores"]) if has_both_classes else math.nan}

    def optimizer(self, params):
        sparse = [p for name, p in params.named_parameters() if name.startswith("tables.")]
        dense = [p for name, p in params.named_parameters() if name.startswith("mlp.")]
        return torch.optim.SparseAdam(sparse, lr=self.lr), torch.optim.Adam(dense, lr=self.lr / 10)


def generate_ratings(num_users=3000, num_items=2000, count=200_000):
    """Return ratings that depend on how well a user's tastes match an item's traits."""
    rng = np.random.default_rng(0)
    tastes = rng.normal(size=(num_users, 4))
    traits = rng.normal(size=(num_items, 4))
    users, items = np.divmod(rng.choice(num_users * num_items, count, replace=False), num_items)
    ratings = rng.normal(3.3 + 0.5 * (tastes[users] * traits[items]).sum(1), 0.3)
    return {"userId": users, "movieId": items, "rating": ratings.round().clip(1, 5)}
