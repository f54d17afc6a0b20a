"""Byzantine-robust mixing, in which a peer combines its neighbors' individual models with a robust rule."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from weft.aggregate.combine import Combine
from weft.comm.link import Link
from weft.patterns.training.byzantine import ByzantineWorkers, flattened, unflatten_into


class RobustMixing:
    def __init__(self, link: Link, combine: Combine, liars: ByzantineWorkers) -> None:
        self.link, self.combine, self.liars = link, combine, liars

    def mix(
        self, buffers: Sequence[Tensor], begun: Sequence[Tensor], takes: Mapping[int, float], gives: Collection[int]
    ) -> dict[int, float]:
        """Replace ``buffers`` with the robust aggregate of this peer's model and its neighbors' models.

        Args:
            begun: This peer's model after the previous round. Simulated attacks measure updates relative to it.
            takes: The mixing weight of each sender, by rank.
            gives: The ranks that this peer sends its model to.

        Returns:
            The entries of ``takes`` for the peers whose models were finite.
        """
        own = flattened(buffers)
        given = self.link.collect(own, takes, gives)
        believed = self.liars.apply_attack(given, flattened(begun), self.link.rank)
        unflatten_into(buffers, self._combined(own, believed, takes))
        return {rank: takes[rank] for rank in believed}

    def mean_of_all(self, buffers: Sequence[Tensor]) -> None:
        """Replace ``buffers`` with the robust aggregate of all peers' models, which is identical on every peer."""
        given = dict(enumerate(self.link.all_gather(flattened(buffers))))
        believed = self.liars.apply_attack(given)
        unflatten_into(buffers, self.combine(torch.stack(list(believed.values())), len(given) - len(believed)))

    def _combined(self, own: Tensor, models: Mapping[int, Tensor], weights: Mapping[int, float]) -> Tensor:
        if self.combine.rule == "clip":
            return self._clipped(own, models, weights)
        if self.combine.rule == "mean":
            return own + sum((weights[rank] * (model - own) for rank, model in models.items()), torch.zeros_like(own))
        known = len(weights) - len(models)
        if len(models) < self.combine.least_without(known):  # too few finite models for the rule
            return own
        return self.combine(torch.stack(list(models.values())), known)

    def _clipped(self, own: Tensor, models: Mapping[int, Tensor], weights: Mapping[int, float]) -> Tensor:
        """Move this peer's model toward its neighbors' models, limiting the influence of distant ones.

        The difference to each neighbor is clipped to a norm of ``combine.radius`` times the median norm of these
        differences. See He et al. 2022, arXiv 2202.01545.
        """
        ways = {rank: model - own for rank, model in models.items() if rank != self.link.rank}
        if not ways:
            return own
        lengths = torch.stack([torch.linalg.vector_norm(way) for way in ways.values()])
        longest = self.combine.radius * lengths.median()
        shares = torch.where(lengths > longest, longest / lengths, 1.0).tolist()
        result = own.clone()
        for (rank, way), share in zip(ways.items(), shares, strict=True):
            result.add_(way, alpha=weights[rank] * share)
        return result
