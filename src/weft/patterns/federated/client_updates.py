"""Client updates: the parameter changes from local training, stacked with one row per client."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from weft.engine.gradients.flat_buffers import all_finite
from weft.task_support.logged_values import LoggedSums
from weft.utils.arithmetic import ceil_div

ALIGNED = 16  # in elements, so that parameters in a shared buffer start at a cache line


class ClientUpdates(NamedTuple):
    """The stacked updates of a group of clients."""

    clients: Sequence[int]
    losses: Sequence[float]  # each client's mean training loss
    updates: Sequence[Tensor]  # per parameter, the trained minus the received value: (clients, *shape)
    weights: Sequence[float]  # each client's mean weight per example, according to num_examples
    flat: Sequence[Tensor] = ()  # optional buffers behind ``updates``, one per dtype: (clients, elements)
    logged: Mapping[int, LoggedSums] = {}  # by client, as in ``LocalResult``

    def finite_only(self) -> ClientUpdates:
        """Return the updates without the clients whose loss or update is non-finite."""
        if all(map(math.isfinite, self.losses)) and all_finite(self.flat or self.updates):
            return self
        largest = torch.stack([rows_of(update).abs().amax(1).double() for update in self.updates if update[0].numel()])
        finite = largest.amax(0).isfinite().tolist()
        return self.select([row for row, loss in enumerate(self.losses) if finite[row] and math.isfinite(loss)])

    def select(self, rows: list[int]) -> ClientUpdates:
        """Return the updates in ``rows``, which must be in ascending order."""
        if len(rows) == len(self.clients):
            return self
        clients = [self.clients[row] for row in rows]
        losses = [self.losses[row] for row in rows]
        weights = [self.weights[row] for row in rows]
        return ClientUpdates(clients, losses, [update[rows] for update in self.updates], weights, logged=self.logged)


def rows_of(update: Tensor) -> Tensor:
    """Reshape a stacked update to (clients, elements). This also works for scalar parameters."""
    return update.unsqueeze(-1).flatten(1)


def stacked_zeros(tensors: Sequence[Tensor], rows: int, separate: bool) -> tuple[list[Tensor], list[Tensor]]:
    """Allocate zero-filled storage for ``rows`` stacked copies of each tensor.

    Tensors of the same dtype share one padded buffer, unless ``separate`` is true.

    Returns:
        The flat buffers, each of shape (rows, elements), and for each tensor a view of shape (rows, *shape).
    """
    together = dict[Any, list[int]]()
    for place, tensor in enumerate(tensors):
        together.setdefault(place if separate else tensor.dtype, []).append(place)
    buffers = list[Tensor]()
    views = dict[int, Tensor]()
    for places in together.values():
        sizes = [tensors[place].numel() for place in places]
        room = sizes if separate else [ceil_div(size, ALIGNED) * ALIGNED for size in sizes]
        buffers.append(tensors[places[0]].new_zeros(rows, sum(room)))
        for place, size, part in zip(places, sizes, buffers[-1].split(room, 1), strict=True):
            views[place] = part[:, :size].view(rows, *tensors[place].shape)
    return [t.detach() for t in buffers], [views[place].detach() for place in range(len(tensors))]
