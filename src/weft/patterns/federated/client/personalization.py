"""Personalized models, or parts of a model, that stay on the clients."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from weft.engine.training.replica import Replica
from weft.errors import Incompatible
from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.facts import FederatedFacts
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import RoundRequest

NORMS = (
    nn.modules.batchnorm._NormBase,  # BatchNorm and InstanceNorm
    nn.LayerNorm,
    nn.GroupNorm,
    nn.RMSNorm,
)


def personal_parameter_names(model: nn.Module, rule: str) -> list[str]:
    """Return the names of the parameters that never leave a client.

    ``rule`` is "norms" for the normalization layers (FedBN, Li et al. 2021) or "head" for the last layer (FedPer,
    Arivazhagan et al. 2019).
    """
    trained = [name for name, p in model.named_parameters() if p.requires_grad]
    if rule == "norms":
        homes = {name for name, module in model.named_modules() if isinstance(module, NORMS)}
    else:
        homes = {trained[-1].rpartition(".")[0]}
    personal = [name for name in trained if name.rpartition(".")[0] in homes]
    if not personal:
        raise Incompatible(
            "personal=norms keeps the normalization layers on each client, but the model has none with trainable "
            "parameters. Use personal=head, personal=tune or personal=ditto."
        )
    if len(personal) == len(trained):
        raise Incompatible(
            f"personal={rule} would keep the whole model on each client, which leaves nothing to train jointly. Use "
            "personal=tune or personal=ditto."
        )
    return personal


class PersonalModels:
    """The parameters that each client keeps for itself: some layers (FedBN, FedPer) or a complete model (Ditto)."""

    def __init__(self, replica: Replica, pattern: Federated, global_model: GlobalModel) -> None:
        self.global_model = global_model
        self.pull = pattern.personal.pull
        places = {name: k for k, name in enumerate(replica.params)}
        names = (
            list(places) if pattern.personal.rule == "ditto" else FederatedFacts.of(replica.ctx.facts).personal_params
        )
        like: dict[str, Tensor] = {name: replica.params[name] for name in names}
        self.places = [places[name] for name in names]  # indices into the list of all parameters
        self.start = [self.global_model.start[place] for place in self.places]
        self.received = [torch.empty_like(start) for start in self.start]  # a backup of the server's values
        like |= {} if pattern.personal.rule == "head" else replica.running
        self.client_state = ClientState(like)
        self.model = list(like.values())

    def load_into_model(self, client: int) -> bool:
        """Load the client's personal tensors into the worker's model.

        Return False if the client has not stored any yet.
        """
        if client in self.client_state:
            torch._foreach_copy_(self.model, self.client_state.get(client))
        return client in self.client_state

    def by_index(self, client: int) -> dict[int, Tensor]:
        """Return the client's personal parameters by parameter index, or an empty dict if it has not trained yet."""
        return dict(zip(self.places, self.client_state.get(client), strict=False))  # drops the trailing running buffers

    def enter(self, client: int) -> None:
        """Start the client's training from its personal layers instead of the server's. ``leave`` undoes this."""
        torch._foreach_copy_(self.received, self.start)
        if self.load_into_model(client):
            torch._foreach_copy_(self.start, self.model[: len(self.start)])

    def leave(self) -> None:
        """Restore the server's values as the starting point for the next client."""
        torch._foreach_copy_(self.start, self.received)

    def keep_layers(self, trained: ClientUpdates, number: int) -> ClientUpdates:
        """Store each client's trained personal layers, and zero their updates so that they stay on the client."""
        for row, client in enumerate(trained.clients):
            updates = [trained.updates[place][row] for place in self.places]
            start = self.client_state.get(client, self.start)[: len(updates)]
            self.client_state.put(client, [*torch._foreach_add(start, updates), *self.model[len(updates) :]])
            torch._foreach_zero_(updates)
        return trained

    def train_personal_model(self, client: Client, request: RoundRequest) -> None:
        """Train the client's personal model with a proximal term toward the global model (Ditto)."""
        self.load_into_model(client.number)  # a new client starts from the global model
        loss = client.train(request._replace(pull=self.pull)).loss
        if math.isfinite(loss) and all(t.isfinite().all() for t in self.model):
            self.client_state.put(client.number, self.model)
        self.global_model.restore()
