"""Byzantine-robust mixing, in which a peer combines its neighbors' individual models with a robust rule."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from weft.aggregate.combine import Combine
from weft.comm.link import Link
from weft.engine.gradients.byzantine import ByzantineWorkers, flattened, unflatten_into


@dataclass
class RobustMixing:
    link: Link
    combine: Combine
    attackers: ByzantineWorkers

    def mix(
        self,
        buffers: Sequence[Tensor],
        previous: Sequence[Tensor],
        in_weights: Mapping[int, float],
        receivers: Collection[int],
    ) -> dict[int, float]:
        """Replace ``buffers`` with the robust aggregate of this peer's model and its neighbors' models.

        Args:
            previous: This peer's model after the previous round. Simulated attacks measure updates relative to it.
            in_weights: The mixing weight of each sender, by rank.
            receivers: The ranks that this peer sends its model to.

        Returns:
            The entries of ``in_weights`` for the peers whose models were finite.
        """
        local = flattened(buffers)
        received = self.link.collect(local, in_weights, receivers)
        finite = self.attackers.apply_attack(received, flattened(previous), self.link.rank)
        unflatten_into(buffers, self._combined(local, finite, in_weights))
        return {rank: in_weights[rank] for rank in finite}

    def global_aggregate(self, buffers: Sequence[Tensor]) -> None:
        """Replace ``buffers`` with the robust aggregate of all peers' models, which is identical on every peer."""
        received = dict(enumerate(self.link.all_gather(flattened(buffers))))
        finite = self.attackers.apply_attack(received)
        unflatten_into(buffers, self.combine(torch.stack(list(finite.values())), len(received) - len(finite)))

    def _combined(self, local: Tensor, models: Mapping[int, Tensor], weights: Mapping[int, float]) -> Tensor:
        if self.combine.rule == "clip":
            return self._clipped(local, models, weights)
        if self.combine.rule == "mean":
            return local + sum(
                (weights[rank] * (model - local) for rank, model in models.items()), torch.zeros_like(local)
            )
        excluded = len(weights) - len(models)
        if len(models) < self.combine.least_without(excluded):  # too few finite models for the rule
            return local
        return self.combine(torch.stack(list(models.values())), excluded)

    def _clipped(self, local: Tensor, models: Mapping[int, Tensor], weights: Mapping[int, float]) -> Tensor:
        """Move this peer's model toward its neighbors' models, limiting the influence of distant ones.

        The difference to each neighbor is clipped to a norm of ``combine.radius`` times the median norm of these
        differences. See He et al. 2022, arXiv 2202.01545.
        """
        deltas = {rank: model - local for rank, model in models.items() if rank != self.link.rank}
        if not deltas:
            return local
        norms = torch.stack([torch.linalg.vector_norm(delta) for delta in deltas.values()])
        max_norm = self.combine.radius * norms.median()
        scales = torch.where(norms > max_norm, max_norm / norms, 1.0).tolist()
        result = local.clone()
        for (rank, delta), scale in zip(deltas.items(), scales, strict=True):
            result.add_(delta, alpha=weights[rank] * scale)
        return result
