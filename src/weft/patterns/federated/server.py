"""The federated server, which aggregates client updates and steps the global model. It has no training data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.engine.aspects import MODEL_VERSIONS, SERVED
from weft.engine.gradients.byzantine import ByzantineWorkers
from weft.engine.optimizers.elementwise_optimizers import unwrapped_step
from weft.engine.optimizers.optimizer_state import (
    load_optimizer_state_by_name,
    optimizer_state_by_name,
    options_of,
)
from weft.errors import TaskError
from weft.patterns.federated.aggregation import ClientWeights, UpdateSum
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.device_simulation import Round
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.server_optimizer import make_server, set_options
from weft.privacy.accounting import Mechanism
from weft.privacy.noise import RandomStream
from weft.utils.name_lists import counted


class FederatedServer:
    """The server's side of a round. Call ``start_round``, ``receive`` for each reply, ``end_round`` and ``apply``.

    The simulator calls ``step`` in place of ``apply``, after it has added up the sums of all workers.

    Args:
        num_kept: The number of individual updates to keep for a robust rule, or 0 if their sum is enough.
    """

    def __init__(
        self, pattern: Federated, model: GlobalModel, num_kept: int = 0, corrections: DriftCorrection | None = None
    ) -> None:
        self.pattern = pattern
        self.model = model
        self.sum = UpdateSum(pattern, model, num_kept, corrections)
        self.optimizer = make_server(pattern.server, model.named.values())
        self._step = unwrapped_step(self.optimizer)

    def start_round(self, number: int, selected: Round, weights: ClientWeights) -> None:
        """Publish the model for the clients of round ``number``, and reset the sums."""
        self.number = number
        self.selected = selected
        self.model.send(number, selected)
        self.sum.start_round(selected, weights)

    def receive(self, updates: ClientUpdates) -> None:
        if updates.clients:
            self.sum.add(updates)

    def add_noise(self, mechanism: Mechanism, clients: int) -> None:
        """Make the sum private at the client level. Each of the ``clients`` must have had the weight 1 / clients.

        The total weight becomes the expected one, because dividing by the real one would reveal who took part.
        """
        RandomStream().add_noise(self.sum.sums, mechanism.noise_multiplier * self.pattern.privacy.clip / clients)
        self.sum.weight = mechanism.rate

    def end_round(self) -> None:
        """Finish the sums, and write the mean of the clients' running buffers to the model."""
        self.model.end_round(self.selected)
        self.sum.buffers.load_into_model(self.sum.weight)

    def abandon_round(self) -> None:
        """Leave the model as it was before ``start_round``."""
        self.model.restore()
        self.model.end_round(self.selected)

    def combine_robustly(self, gradients: Sequence[Tensor], attackers: ByzantineWorkers | None = None) -> None:
        """Overwrite ``gradients`` with the negated robust aggregate of the round's individual updates.

        The attack of the simulated ``attackers`` is applied first.
        """
        rule = self.pattern.combine
        sent = {c: row[1:] for c, row in zip(self.sum.clients, self.sum.per_client, strict=False) if row[0] > 0}
        updates = (attackers or ByzantineWorkers("none", 0, 0)).apply_attack(sent)
        known = len(sent) - len(updates)
        if len(updates) < rule.least_without(known):
            raise TaskError(
                f"Round {self.number + 1} has usable updates from only {counted(len(updates), 'client')}, "
                "because the others dropped out or sent non-finite values. "
                f"combine={rule} needs at least {rule.least_without(known)}. Sample more clients."
            )
        combined = rule(torch.stack(list(updates.values())), known)
        for tensor, values in zip(gradients, combined.split([t.numel() for t in gradients]), strict=True):
            torch.neg(values.view(tensor.shape), out=tensor)

    @torch.no_grad()
    def apply(self) -> None:
        """Aggregate and step, for a server that has received all updates itself."""
        gradients = [total / (self.sum.weight / self.sum.divisor) for total in self.sum.sums]
        if self.pattern.combine.robust:
            self.combine_robustly(gradients)
        for p, gradient in zip(self.model.params, gradients, strict=True):
            p.grad = gradient
        self.step()

    @torch.no_grad()
    def step(self) -> None:
        """Step the server optimizer. The parameters' gradients must hold the negated aggregate of the updates."""
        self._step()

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        if self.pattern.server.is_stateful:
            state[SERVED] = optimizer_state_by_name(self.optimizer, self.model.named)
        if self.pattern.buffer:
            state[MODEL_VERSIONS] = {str(version): kept for version, kept in self.model.versions.items()}
        return state

    def load(self, saved: Mapping[str, Any]) -> None:
        if SERVED in saved and self.pattern.server.is_stateful:
            options = options_of(self.optimizer)
            load_optimizer_state_by_name(self.optimizer, self.model.named, saved[SERVED])
            set_options(self.optimizer, options)  # this run's hyperparameters override the saved ones
        self.model.versions = {int(version): kept for version, kept in saved.get(MODEL_VERSIONS, {}).items()}
