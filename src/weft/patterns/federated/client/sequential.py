"""Sequential simulation of a worker's clients on a single model. See ``vectorized`` for the batched version."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.client_updates import ClientUpdates


@dataclass
class SequentialClients:
    """A simulator that runs one client at a time and restores the model in between."""

    clients: Sequence[Client]
    selection: ClientSelection
    personal_layers: PersonalModels | None
    corrections: DriftCorrection | None

    def replies(self, clients: Sequence[int]) -> Iterator[ClientUpdates]:
        """Train the clients one at a time, and yield the reply of each.

        An update shares memory with the model, so it is only valid until the iterator advances.
        """
        for client in clients:
            with self.activate(client) as reply:
                yield reply()

    @contextmanager
    def activate(self, client: int) -> Iterator[Callable[[], ClientUpdates]]:
        """Give the model to one client, and yield the function that trains it and returns its reply."""
        global_model = self.clients[0].training.global_model
        parts = self.personal_layers
        if client in global_model.stale_versions:
            global_model.load_version(global_model.stale_versions[client])
        if parts is not None:
            parts.enter(client)
        if self.corrections is not None:
            self.corrections.start_clients([client])
        yield lambda: self.clients[client].reply(self.selection.request(client), self.corrections)
        if parts is not None:
            parts.leave()
        if client in global_model.stale_versions:
            global_model.load_version(self.selection.number)
        global_model.restore()
