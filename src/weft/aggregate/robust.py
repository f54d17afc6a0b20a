"""Byzantine-robust aggregation rules. Each takes K updates as the rows of a (K, N) tensor and returns a tensor (N,).

The caller must remove non-finite rows first. All rows count equally, and no rule assumes a particular scale.
"""

from __future__ import annotations

import torch
from torch import Tensor

ROUNDS = 100  # maximum number of iterations
CLOSE = 1e-9  # convergence threshold, relative to the spread of the rows


def median(rows: Tensor) -> Tensor:
    """Return the coordinate-wise median (Yin et al. 2018, arXiv 1803.01498).

    With an even number of rows, this is the mean of the two middle values.
    """
    return trimmed_mean(rows, (len(rows) - 1) // 2)


def trimmed_mean(rows: Tensor, f: int) -> Tensor:
    """Return the mean of each coordinate after dropping its most extreme values (Yin et al. 2018).

    Args:
        rows: Updates of shape (K, N). K must exceed ``2 * f``.
        f: Number of Byzantine updates to tolerate. This many values are dropped at each end.
    """
    if len(rows) <= 2 * f:
        raise ValueError(f"The trimmed mean with f={f} needs at least {2 * f + 1} updates, but got {len(rows)}.")
    return rows.sort(0).values[f : len(rows) - f].mean(0)


def krum(rows: Tensor, f: int, chosen: int = 1) -> Tensor:
    """Average the updates that are closest to their neighbors (Krum; Blanchard et al. 2017, arXiv 1703.02757).

    Each row is scored by the sum of squared distances to its ``K - f - 2`` nearest neighbors.

    Args:
        rows: Updates of shape (K, N). K must be at least ``2 * f + 3``.
        f: Number of Byzantine updates to tolerate.
        chosen: Number of lowest-scoring rows to average.
    """
    near = len(rows) - f - 2
    if len(rows) < 2 * f + 3:
        raise ValueError(f"Krum with f={f} needs at least {2 * f + 3} updates, but got {len(rows)}.")
    between = distances(rows, rows).square().sort(1).values  # column 0 is each row's distance to itself
    best = between[:, 1 : near + 1].sum(1).argsort(stable=True)[:chosen]
    return rows[best.sort().values].mean(0)


def geometric_median(rows: Tensor) -> Tensor:
    """Return the point that minimizes the sum of distances to all rows.

    Uses Weiszfeld's algorithm (Pillutla et al. 2022, arXiv 1912.13445).
    """
    point = median(rows)
    spread = scale(rows)
    for _ in range(ROUNDS if spread else 0):
        weights = 1 / distances(point[None], rows)[0].clamp(min=1e-6 * spread)  # the point may equal a row
        before = point
        point = (weights @ rows) / weights.sum()
        if float(torch.linalg.vector_norm(point - before)) <= CLOSE * spread:
            break
    return point


def centered_clip(rows: Tensor, radius: float = 1.0) -> Tensor:
    """Return the result of three centered clipping steps (Karimireddy et al. 2021, arXiv 2012.10333).

    This version starts from the median and clips at ``radius`` times the median distance. The paper starts from the
    previous round's result and uses an absolute radius.
    """
    point = median(rows)
    for _ in range(3):
        lengths = distances(point[None], rows)[0]
        longest = radius * lengths.median()
        shares = torch.where(lengths > longest, longest / lengths, 1.0)
        point = point + (shares[:, None] * (rows - point)).mean(0)
    return point


def nearest_neighbor_mixing(rows: Tensor, f: int) -> Tensor:
    """Replace each of the K rows with the mean of its nearest rows, leaving out the ``f`` most distant ones.

    This is nearest-neighbor mixing (Allouah et al. 2023, arXiv 2302.01772). It reduces the spread of honest updates
    when workers train on different data.
    """
    near = distances(rows, rows).argsort(dim=1, stable=True)[:, : len(rows) - f]
    return torch.stack([rows[each.sort().values].mean(0) for each in near])


def distances(points: Tensor, rows: Tensor) -> Tensor:
    """Return the Euclidean distances between ``points`` (P, N) and ``rows`` (K, N), as a (P, K) tensor.

    The matrix multiplication shortcut is disabled because it is inaccurate for nearby rows with large norms.
    """
    return torch.cdist(points, rows, compute_mode="donot_use_mm_for_euclid_dist")


def scale(rows: Tensor) -> float:
    """Return the median distance of the rows from their coordinate-wise median."""
    return float(distances(median(rows)[None], rows).median())
