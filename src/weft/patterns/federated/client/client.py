"""A federated client, which turns the server's request into an update using only its own examples."""

from __future__ import annotations

from typing import NamedTuple

import torch

from weft.data.partition import Indices
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client.local_training import ClientTrainer, LocalResult
from weft.patterns.federated.client.upload import UploadChain
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.rounds import RoundRequest


class Client(NamedTuple):
    """One client, simulated or at a real site. ``examples`` are the indices that ``training.load`` accepts."""

    number: int
    examples: Indices
    training: ClientTrainer
    upload: UploadChain

    def train(self, request: RoundRequest, corrections: DriftCorrection | None = None) -> LocalResult:
        """Train the model in place, without sending anything."""
        return self.training.train(self.number, self.examples, request, corrections)

    @torch.no_grad()
    def reply(self, request: RoundRequest, corrections: DriftCorrection | None = None) -> ClientUpdates:
        """Train, and return the update as the server receives it. The result has no rows if there is nothing to send.

        The update shares memory with the model, so restore the global model before training again.
        """
        trained = self.train(request, corrections)
        model = self.training.global_model
        torch._foreach_sub_(model.params, model.start)
        updates = ClientUpdates(
            [self.number],
            [trained.loss],
            [p.detach()[None] for p in model.params],
            [trained.weight],
            logged={self.number: trained.logged},
        )
        return self.upload.send(updates, request.round) if trained.weight else updates.select([])
