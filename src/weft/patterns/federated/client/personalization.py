"""Models, or parts of one, that clients of a federated run have for themselves."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from weft.errors import Incompatible
from weft.patterns.federated.client.local_training import LocalTraining
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.pattern import Federated
from weft.patterns.training.replica import Replica

NORMS = (
    nn.modules.batchnorm._NormBase,  # BatchNorm and InstanceNorm
    nn.LayerNorm,
    nn.GroupNorm,
    nn.RMSNorm,
)


def own_parts(model: nn.Module, rule: str) -> list[str]:
    """Parameters that never leave a client: "norms" (Li et al. 2021, FedBN), or the "head", the last layer (Arivazhagan et al. 2019, FedPer)."""
    trained = [name for name, p in model.named_parameters() if p.requires_grad]
    if rule == "norms":
        homes = {name for name, module in model.named_modules() if isinstance(module, NORMS)}
    else:
        homes = {trained[-1].rpartition(".")[0]}
    own = [name for name in trained if name.rpartition(".")[0] in homes]
    if not own:
        raise Incompatible(
            "personal=norms leaves each client its norm layers, and the model has none: use head, tune or ditto."
        )
    if len(own) == len(trained):
        raise Incompatible(
            f"personal={rule} leaves each client the whole model, and nothing to train together: use tune or ditto."
        )
    return own


class PersonalModels:
    """The parts of the model that stay with each client (FedBN, FedPer), or with Ditto a whole model beside the server's."""

    def __init__(self, replica: Replica, pattern: Federated, training: LocalTraining) -> None:
        self.training, self.global_model, self.pull = training, training.global_model, pattern.personal.pull
        places = {name: k for k, name in enumerate(replica.params)}
        names = list(places) if pattern.personal.rule == "ditto" else replica.ctx.facts.federated.personal_params
        like: dict[str, Tensor] = {name: replica.params[name] for name in names}
        self.places = [places[name] for name in names]  # among all parameters
        self.start = [self.global_model.start[place] for place in self.places]
        self.received = [torch.empty_like(start) for start in self.start]  # the server's, while a client's are there
        like |= {} if pattern.personal.rule == "head" else replica.running
        self.kept, self.model = ClientState(like), list(like.values())

    def load_into_model(self, client: int) -> bool:
        """Put what the client has for itself into the worker's model. Returns False if it has nothing yet."""
        if client in self.kept:
            torch._foreach_copy_(self.model, self.kept.get(client))
        return client in self.kept

    def by_place(self, client: int) -> dict[int, Tensor]:
        """Return the client's own parameters, by their place among all; it has none before it first takes part."""
        return dict(zip(self.places, self.kept.get(client), strict=False))  # running buffers come after

    def enter(self, client: int) -> None:
        """Let the client start the round with its own parts, in place of the server's."""
        torch._foreach_copy_(self.received, self.start)
        if self.load_into_model(client):
            torch._foreach_copy_(self.start, self.model[: len(self.start)])

    def leave(self) -> None:
        """Let the next client start from the server's parts again."""
        torch._foreach_copy_(self.start, self.received)

    def keep_parts(self, trained: ClientUpdates) -> None:
        """Keep each client's own parts as it has trained them, and take them out of its update."""
        for row, client in enumerate(trained.clients):
            updates = [trained.updates[place][row] for place in self.places]
            start = self.kept.get(client, self.start)[: len(updates)]
            self.kept.put(client, [*torch._foreach_add(start, updates), *self.model[len(updates) :]])
            torch._foreach_zero_(updates)

    def train_whole(self, client: int) -> None:
        """Train the client's whole model, pulled towards the global one (Ditto)."""
        self.load_into_model(client)  # a new client starts from the global model
        loss = self.training.train(client, self.pull).loss
        if math.isfinite(loss) and all(t.isfinite().all() for t in self.model):
            self.kept.put(client, self.model)
        self.global_model.restore()
