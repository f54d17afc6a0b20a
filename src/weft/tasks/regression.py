"""Regression metrics computed from sums that can be accumulated over batches and workers."""

from __future__ import annotations

from torch import Tensor


def squares(predicted: Tensor, target: Tensor) -> dict[str, tuple[Tensor, float]]:
    """Return the (sum, count) pairs that ``Task.evaluate`` reports for a regression batch.

    The sums are those of the squared errors, the targets and the squared targets. ``mean_squares`` computes the mean
    squared error and the target variance from them.
    """
    predicted, target = predicted.double(), target.double()
    n = target.numel()
    return {
        "loss": (((predicted - target) ** 2).sum(), n),
        "target": (target.sum(), n),
        "squared_target": ((target**2).sum(), n),
    }


def mean_squares(totals: dict[str, tuple[Tensor, float]]) -> tuple[Tensor, Tensor]:
    """Return the mean squared error and the variance of the targets, from the accumulated results of ``squares``."""
    error, target, squared = (
        total / count for total, count in (totals[k] for k in ("loss", "target", "squared_target"))
    )
    return error, squared - target**2
