"""Finds the weights with which the gradients of a batch's two parts give that of the batch."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import torch
from torch import Tensor

from weft.engine.preflight.division.passes import Comparison, Gradient

MIN_ELEMENTS = 3  # fewer fit some weights by chance


class FlatGradients(NamedTuple):
    """The gradients of a comparison as vectors, which are empty after forward passes.

    A ``tolerance`` is the part of the difference between ``whole`` and ``mean`` that may remain unexplained.
    """

    first: Tensor
    second: Tensor
    whole: Tensor
    mean: Tensor  # with the weights that are being checked

    @classmethod
    def of(cls, found: Comparison, without: Collection[str] = ()) -> FlatGradients:
        shapes = {name: tensor.shape for name, tensor in found.whole.gradient.items() if name not in without}

        def flat(gradient: Gradient) -> Tensor:
            parts = [gradient[name].expand(shape).flatten() for name, shape in shapes.items() if shape]
            return torch.cat([torch.zeros(0, dtype=torch.float64), *parts])

        first, second, whole = (flat(each.gradient) for each in found)
        return cls(first, second, whole, flat(found.mean_gradient))

    def is_sum(self, tolerance: float) -> bool:
        return self._explains(self.first + self.second, tolerance)

    def fitted_share(self, tolerance: float) -> float | None:
        """Return the weight of the first part in a mean that gives ``whole``, or None if there is no such mean."""
        direction = self.first - self.second
        share = ((self.whole - self.second) @ direction / (direction @ direction)).clamp(0, 1)
        return float(share) if self._explains(self.second + share * direction, tolerance) else None

    def _explains(self, estimate: Tensor, tolerance: float) -> bool:
        is_close = (self.whole - estimate).norm() < tolerance * (self.whole - self.mean).norm()
        return bool(is_close) and int(self.whole.count_nonzero()) >= MIN_ELEMENTS
