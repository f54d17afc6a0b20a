"""Aggregation of client updates across workers, and checkpointing of the server's and the clients' state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from weft.comm.link import Link
from weft.config import COMMON_PART
from weft.engine.aspects import CLIENTS, PERSONAL_STATE, UNSENT
from weft.engine.training.gradient_all_reduce import GradientAllReduce
from weft.engine.update import Update
from weft.errors import TaskError
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.replica import FederatedReplica

if TYPE_CHECKING:
    from weft.engine.context import Resume


class ClientMean(GradientAllReduce):
    """An exchange that combines the client updates of all workers into the server's gradient."""

    def __init__(self, replica: FederatedReplica, link: Link) -> None:
        self.federated = replica
        super().__init__(replica, link)
        if replica.pattern.has_client_state:
            self.writers = range(link.world)

    @torch.no_grad()
    def gradients(self, update: Update) -> Update:
        update = super().gradients(update)
        replica = self.federated
        if replica.pattern.privacy or replica.is_abandoned:  # there is no loss to report
            replica.report.losses = []
            replica.report.weights = []
        else:
            replica.report.logged = (replica.secure or replica.server.sum).logged
        if replica.corrections is not None:
            replica.corrections.update_server(len(replica.selection.num_examples), list(update.tensors()))
        if len(replica.server.sum.per_client):
            if self.link.world > 1:
                self.link.all_reduce([replica.server.sum.per_client])  # each row is nonzero on at most one worker
            replica.server.combine_robustly(update.tensors(), replica.attackers)
        return update

    def _exchange(self, beside: list[Tensor]) -> None:
        corrections = self.federated.corrections
        super()._exchange(beside if corrections is None else [*beside, *corrections.sums.buffers])

    def _check(self, losses: list[float], weights: list[float]) -> None:
        if not sum(weights):
            raise TaskError(
                f"No client returned a usable update in round {self.replica.step + 1}. Every update either contained "
                "NaN or infinity, or had a weight (num_examples) of 0. If training diverged, lower the learning rate "
                "or use fewer local steps."
            )
        super()._check(losses, weights)

    def state(self) -> dict[str, Any]:
        replica = self.federated
        state = super().state() | {"tally": replica.selection.stats.state()} | replica.server.state()
        if replica.corrections is not None:
            state[CLIENTS] = replica.corrections.named(replica.corrections.server)
        return state if replica.budget is None else state | replica.budget.state()

    def own_state(self) -> dict[str, Any]:
        return {kind: kept.state() for kind, kept in self._client_states().items()}

    def _client_states(self) -> dict[str, ClientState]:
        """Return the per-client stores of this worker, by checkpoint key."""
        replica = self.federated
        result = dict[str, ClientState]()
        if replica.corrections is not None:
            result[CLIENTS] = replica.corrections.client_state
        if replica.personal is not None:
            result[PERSONAL_STATE] = replica.personal.client_state
        if (compression := replica.upload.compression) is not None and compression.unsent is not None:
            result[UNSENT] = compression.unsent
        return result

    def load(self, resume: Resume) -> None:
        super().load(resume)
        replica = self.federated
        saved = resume.parts[COMMON_PART]["exchange"]
        replica.selection.stats.load(saved["tally"])
        replica.server.load(saved)
        if CLIENTS in saved and replica.corrections is not None:
            replica.corrections.load(saved[CLIENTS])
        for kind, kept in self._client_states().items():
            parts = (part[kind] for part in resume.parts.values() if kind in part)
            kept.load(parts, replica.selection.simulated_here)
