"""What clients send after local training: by how much each has changed the parameters, a row for each client."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from weft.patterns.training.flat_buffers import all_finite

ALIGNED = 16  # numbers: where several parameters share one buffer, each begins at a cache line


class ClientUpdates(NamedTuple):
    """The updates of some clients of a round, side by side."""

    clients: Sequence[int]
    losses: Sequence[float]  # each client's mean loss during its training
    updates: Sequence[Tensor]  # of each parameter, trained minus received value: (clients, *shape)
    weights: Sequence[float]  # of one example of each client, as num_examples counts it
    flat: Sequence[Tensor] = ()  # the same memory, one tensor per dtype: (clients, numbers); empty if there is none

    def are_finite(self) -> list[bool]:
        """Tell for each client whether its loss and its update are finite."""
        if all(map(math.isfinite, self.losses)) and all_finite(self.flat or self.updates):
            return [True] * len(self.clients)
        largest = torch.stack([rows_of(update).abs().amax(1).double() for update in self.updates if update[0].numel()])
        return [
            math.isfinite(a) and math.isfinite(b) for a, b in zip(largest.amax(0).tolist(), self.losses, strict=True)
        ]

    def finite_only(self) -> ClientUpdates:
        """Return the same without the clients whose loss or update is not finite."""
        rows = [row for row, finite in enumerate(self.are_finite()) if finite]
        if len(rows) == len(self.clients):
            return self
        clients, losses = [self.clients[row] for row in rows], [self.losses[row] for row in rows]
        weights = [self.weights[row] for row in rows]
        return ClientUpdates(clients, losses, [update[rows] for update in self.updates], weights)


def rows_of(update: Tensor) -> Tensor:
    """``update`` of a parameter, as a row of numbers for each client: of a parameter without dimensions a single one."""
    return update.unsqueeze(-1).flatten(1)


def stacked_zeros(tensors: Sequence[Tensor], rows: int, separate: bool) -> tuple[list[Tensor], list[Tensor]]:
    """Allocate ``rows`` copies of each tensor's shape.

    Returns the buffers, (rows, numbers), and a view of them for each tensor, (rows, *shape). Tensors of one dtype share a buffer, with zeros between them; if
    ``separate``, each has a contiguous one of its own.
    """
    together = dict[Any, list[int]]()
    for place, tensor in enumerate(tensors):
        together.setdefault(place if separate else tensor.dtype, []).append(place)
    buffers, views = list[Tensor](), dict[int, Tensor]()
    for places in together.values():
        sizes = [tensors[place].numel() for place in places]
        room = sizes if separate else [-(-size // ALIGNED) * ALIGNED for size in sizes]
        buffers.append(tensors[places[0]].new_zeros(rows, sum(room)))
        for place, size, part in zip(places, sizes, buffers[-1].split(room, 1), strict=True):
            views[place] = part[:, :size].view(rows, *tensors[place].shape)
    return [t.detach() for t in buffers], [views[place].detach() for place in range(len(tensors))]
