"""The click model of `ps.py --only sparse`: four tables of equal size, and a small dense network on top."""

import torch
from torch import Tensor, nn

TABLES = 4
WIDTH = 64
BAG = 4  # IDs per example and table
BATCH = 2048
LR = 0.05


def make_head() -> nn.Module:
    return nn.Sequential(nn.Linear(TABLES * WIDTH, 256), nn.ReLU(), nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 1))


def make_examples(rows: int, steps: int) -> tuple[Tensor, Tensor]:
    """Return uniform IDs with the shape (examples, TABLES, BAG), and labels. ``rows`` counts all tables."""
    ids = torch.randint(rows // TABLES, (steps * BATCH, TABLES, BAG), generator=torch.Generator().manual_seed(0))
    return ids, (ids[:, 0, :1] % 2).float()
