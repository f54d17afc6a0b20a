"""Aggregation of a round's client updates, by a weighted mean or a Byzantine-robust rule."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from weft.comm.float16 import sum_dtype
from weft.engine.model.running_buffers import fill_lowest
from weft.engine.update import multiply
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client_updates import ClientUpdates, rows_of, stacked_zeros
from weft.patterns.federated.device_simulation import Round
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated, update_weights
from weft.patterns.federated.rounds import RoundRequest
from weft.patterns.federated.server_optimizer import effective_steps
from weft.task_support.logged_values import TaskLog


class ClientWeights(NamedTuple):
    """The aggregation weights of a round, by client."""

    loss: dict[int, float]  # for the mean loss and the running buffers
    update: dict[int, float]  # for the sum of updates


def client_weights(
    pattern: Federated, selected: Round, examples: Sequence[int], requests: Callable[[int], RoundRequest]
) -> ClientWeights:
    """Compute each client's weight, either in proportion to its number of ``examples`` or uniformly.

    With FedBuff, an update that started from a stale model gets a smaller weight. With FedNova, so does an update from
    a client that took more local steps.

    Args:
        examples: The number of examples of each client, in the order of ``selected.clients``.
        requests: Returns what the server asks of a client.
    """
    clients = selected.clients
    of_loss = of_update = update_weights(examples, pattern.weighting).tolist()
    if pattern.normalise:
        steps = [requests(client).steps for client in clients]
        distances = effective_steps(requests(clients[0]).options[0], max(steps))
        of_update = update_weights(examples, pattern.weighting, [distances[number] for number in steps]).tolist()
    if selected.begins:
        staleness = [requests(clients[0]).round - version for version in selected.begins]
        of_update = [weight / math.sqrt(1 + late) for weight, late in zip(of_update, staleness, strict=True)]
    return ClientWeights(dict(zip(clients, of_loss, strict=True)), dict(zip(clients, of_update, strict=True)))


class UpdateSum:
    """The weighted sum of the updates of the clients that this worker simulates.

    The exchange later all-reduces these sums. The sum is negated so that the server optimizer can use it as a gradient.
    """

    def __init__(
        self, pattern: Federated, global_model: GlobalModel, num_kept: int, corrections: DriftCorrection | None
    ) -> None:
        """Allocate the sums, and space for ``num_kept`` individual client updates (0 if only the sum is needed)."""
        self.pattern = pattern
        self.corrections = corrections
        params = global_model.params
        self.flat_sums, sums = stacked_zeros(params, 1, global_model.separate)
        self.sums = [t[0] for t in sums]  # per-parameter views of flat_sums
        self.buffers = BufferMean(global_model.buffers)
        #: One row per client of the round: a flag that is 1 once the client has reported, followed by its update.
        self.per_client = params[0].new_zeros(num_kept, 1 + sum(p.numel() for p in params)).detach()
        self.loss = 0.0  # the weighted sum of losses
        self.weight = 0.0  # the sum of their weights
        self.logged = TaskLog()
        self.has_float16 = any(p.dtype == torch.float16 for p in params)
        self.divisor = 1.0  # ``sums`` are divided by it, so that they stay in the range of float16

    def start_round(self, selected: Round, weights: ClientWeights) -> None:
        """Reset all sums to zero."""
        self.clients = selected.clients
        self.weights = weights
        self.loss = 0.0
        self.weight = 0.0
        self.logged = TaskLog()
        self.divisor = 1.0
        torch._foreach_zero_(self.flat_sums)
        self.per_client.zero_()
        self.buffers.start_round()
        if self.corrections is not None:
            self.corrections.start_round()

    def set_divisor(self, divisor: float) -> None:
        multiply(self.flat_sums, self.divisor / divisor)
        self.divisor = divisor

    def add(self, sent: ClientUpdates) -> None:
        """Add the updates that the server received from a group of clients."""
        if len(self.per_client):
            rows = [self.clients.index(client) for client in sent.clients]
            self.per_client[rows, 0] = 1.0
            self.per_client[rows, 1:] = torch.cat([rows_of(update) for update in sent.updates], 1).to(self.per_client)
        weights = sent.weights if self.pattern.weighting == "examples" else [1.0] * len(sent.clients)
        scales = [self.weights.update[client] * weight for client, weight in zip(sent.clients, weights, strict=True)]
        if self.has_float16:
            self.set_divisor(max([self.divisor, *weights]))
        scale = (torch.tensor(scales, dtype=torch.float64) / self.divisor).to(self.sums[0])
        sums, updates = (self.flat_sums, sent.flat) if sent.flat else (self.sums, sent.updates)
        for total, update in zip(sums, updates, strict=True):
            total.view(-1).addmv_(rows_of(update).t(), scale.to(update), alpha=-1)
        for row, (client, loss, weight) in enumerate(zip(sent.clients, sent.losses, weights, strict=True)):
            share = self.weights.loss[client] * weight
            self.loss += share * loss
            self.weight += share
            if client in sent.logged:
                self.logged.add(sent.logged[client], share)
            self.buffers.add(share)
            if self.corrections is not None:
                self.corrections.end_client(client, [update[row] for update in sent.updates])


class BufferMean:
    """The mean of the running buffers, such as BatchNorm statistics, over the clients of a round.

    Integer buffers use the maximum instead.
    """

    def __init__(self, buffers: Sequence[Tensor]) -> None:
        self.buffers = buffers
        self.sums = [torch.zeros_like(b, dtype=sum_dtype(b)) for b in buffers]

    def start_round(self) -> None:
        for total in self.sums:
            if total.is_floating_point():
                total.zero_()
            else:
                fill_lowest(total)

    def add(self, share: float) -> None:
        """Add the model's current buffers with the weight ``share``."""
        for total, buffer in zip(self.sums, self.buffers, strict=True):
            if buffer.is_floating_point():
                total.add_(buffer, alpha=share)
            elif share:
                torch.maximum(total, buffer, out=total)

    def load_into_model(self, weight: float) -> None:
        """Write the mean to the model's buffers. Leave them unchanged if the total ``weight`` is 0."""
        for total, buffer in zip(self.sums, self.buffers, strict=True):
            if weight:
                buffer.copy_(total / weight if buffer.is_floating_point() else total)
