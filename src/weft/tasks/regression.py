"""Regression metrics computed from sums that can be accumulated over batches and workers."""

from __future__ import annotations

from torch import Tensor


def squares(predicted: Tensor, target: Tensor) -> dict[str, tuple[Tensor, float]]:
    """Return the sums and counts for ``Task.evaluate``, over all elements of two tensors of the same shape."""
    predicted, target = predicted.double(), target.double()
    n = target.numel()
    return {
        "loss": (((predicted - target) ** 2).sum(), n),
        "target": (target.sum(), n),
        "squared_target": ((target**2).sum(), n),
    }


def mean_squares(totals: dict[str, tuple[Tensor, float]]) -> tuple[Tensor, Tensor]:
    """Return the mean squared error and the variance of the targets. R2 is 1 minus their ratio."""
    error, target, squared = (
        total / count for total, count in (totals[k] for k in ("loss", "target", "squared_target"))
    )
    return error, squared - target**2
