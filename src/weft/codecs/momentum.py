"""Momentum that a worker applies to its own gradients before it sends them."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True)
class Momentum:
    """The settings of an optimizer's momentum.

    Attributes:
        factor: Decay factor, such as SGD's ``momentum`` or Adam's ``beta1``.
        is_mean: True for Adam's bias-corrected moving average of the gradients, and False for SGD's decaying sum.
    """

    factor: float
    is_mean: bool = False


class RunningMomentum:
    """A momentum buffer. Calling it updates the buffer with ``x`` and overwrites ``x`` with the momentum."""

    def __init__(self, momentum: Momentum, like: Tensor) -> None:
        self.momentum = momentum
        self.velocity = torch.zeros_like(like)
        self.steps = 0

    def advance(self) -> tuple[float, float, float]:
        """Increment the step count, and return the decay factor, the gradient weight and the bias correction."""
        self.steps += 1
        decay = self.momentum.factor
        return (decay, 1 - decay, 1 / (1 - decay**self.steps)) if self.momentum.is_mean else (decay, 1.0, 1.0)

    def __call__(self, x: Tensor) -> None:
        decay, weight, correction = self.advance()
        torch.mul(self.velocity.mul_(decay).add_(x, alpha=weight), correction, out=x)
