"""Sequential training of a worker's clients on a single model. See ``vectorized`` for the batched version."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client.local_training import LocalTraining
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.pattern import Federated


class SequentialClients:
    """A trainer that runs one client at a time and restores the model in between."""

    def __init__(
        self,
        pattern: Federated,
        training: LocalTraining,
        personal_parts: PersonalModels | None,
        corrections: DriftCorrection | None,
    ) -> None:
        self.training, self.personal_parts, self.corrections = training, personal_parts, corrections
        self.pull = pattern.prox + pattern.dynamic

    def train(self, clients: Sequence[int]) -> Iterator[ClientUpdates]:
        """Train the clients one at a time, and yield the update of each.

        An update shares memory with the model, so it is only valid until the iterator advances.
        """
        global_model, parts = self.training.global_model, self.personal_parts
        number = self.training.replica.step
        for client in clients:
            if client in global_model.late:
                global_model.load_version(global_model.late[client])
            if parts is not None:
                parts.enter(client)
            if self.corrections is not None:
                self.corrections.start_clients([client])
            trained = self.training.train(client, self.pull, self.corrections)
            torch._foreach_sub_(global_model.params, global_model.start)
            if trained.weight:
                updates = [p.detach()[None] for p in global_model.params]
                yield ClientUpdates([client], [trained.loss], updates, [trained.weight])
            if parts is not None:
                parts.leave()
            if client in global_model.late:
                global_model.load_version(number)
            global_model.restore()
