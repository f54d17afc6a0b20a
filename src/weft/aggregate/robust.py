"""Means that some liars cannot move far. Pure: (K, N) in, a row for each who sent one, (N,) out.

Rows must be finite: who aggregates leaves others out before. All rules count rows alike, and none depends on their order or scale.
"""

from __future__ import annotations

import torch
from torch import Tensor

ROUNDS = 100  # of a rule that goes step by step, at most
CLOSE = 1e-9  # of the spread: such a step is the last


def median(rows: Tensor) -> Tensor:
    """The coordinate-wise median (Yin et al. 2018, arXiv 1803.01498).

    With an even number of rows it is the mean of the middle two values.
    """
    return trimmed_mean(rows, (len(rows) - 1) // 2)


def trimmed_mean(rows: Tensor, liars: int) -> Tensor:
    """The coordinate-wise mean without the ``liars`` largest and ``liars`` smallest values (Yin et al. 2018).

    Needs more than ``2 * liars`` rows.
    """
    if len(rows) <= 2 * liars:
        raise ValueError(f"{len(rows)} rows are too few to leave out the {liars} greatest and {liars} least")
    return rows.sort(0).values[liars : len(rows) - liars].mean(0)


def krum(rows: Tensor, liars: int, chosen: int = 1) -> Tensor:
    """The mean of the ``chosen`` rows that lie nearest to their neighbours: least sum of squared distances to the K - liars - 2 nearest others (Blanchard et al.
    2017, arXiv 1703.02757). Needs 2 liars + 3 rows."""
    near = len(rows) - liars - 2
    if len(rows) < 2 * liars + 3:
        raise ValueError(f"{len(rows)} rows are too few for {liars} liars: krum needs {2 * liars + 3}")
    between = distances(rows, rows).square().sort(1).values  # the first is the way to itself
    best = between[:, 1 : near + 1].sum(1).argsort(stable=True)[:chosen]
    return rows[best.sort().values].mean(0)


def geometric_median(rows: Tensor) -> Tensor:
    """The point with the least sum of distances to all rows, by Weiszfeld's steps (Pillutla et al. 2022, arXiv 1912.13445)."""
    point, spread = median(rows), scale(rows)
    for _ in range(ROUNDS if spread else 0):
        weights = 1 / distances(point[None], rows)[0].clamp(min=1e-6 * spread)  # smoothed, where the point meets a row
        before, point = point, (weights @ rows) / weights.sum()
        if float(torch.linalg.vector_norm(point - before)) <= CLOSE * spread:
            break
    return point


def centered_clip(rows: Tensor, radius: float = 1.0) -> Tensor:
    """From the median three steps along the mean of the ways to all rows, none counted for longer than ``radius`` times the median one (Karimireddy et al. 2021,
    arXiv 2012.10333). We depart: they begin with the last round's result, and give the length in numbers of the task."""
    point = median(rows)
    for _ in range(3):
        lengths = distances(point[None], rows)[0]
        longest = radius * lengths.median()
        shares = torch.where(lengths > longest, longest / lengths, 1.0)
        point = point + (shares[:, None] * (rows - point)).mean(0)
    return point


def means_of_nearest(rows: Tensor, liars: int) -> Tensor:
    """Each row becomes the mean of the K - liars nearest to it, itself among them (Allouah et al. 2023, arXiv 2302.01772): those of honest members, who differ because
    their data do, come close together."""
    near = distances(rows, rows).argsort(dim=1, stable=True)[:, : len(rows) - liars]
    return torch.stack([rows[each.sort().values].mean(0) for each in near])


def distances(points: Tensor, rows: Tensor) -> Tensor:
    """(P, K), each by itself: products would lose the distance between rows that are long and near to each other."""
    return torch.cdist(points, rows, compute_mode="donot_use_mm_for_euclid_dist")


def scale(rows: Tensor) -> float:
    """How far rows usually are from the median."""
    return float(distances(median(rows)[None], rows).median())
