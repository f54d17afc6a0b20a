"""The upload of client updates to the server."""

from __future__ import annotations

from weft.codecs.spec import NONE, parse
from weft.data.seeding import key_int
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.compression import ClientCompression
from weft.patterns.federated.pattern import Federated
from weft.patterns.training.replica import Replica


class Upload:
    """A simulated upload of client updates, which leaves out personal layers and applies compression."""

    def __init__(self, replica: Replica, pattern: Federated, personal_parts: PersonalModels | None) -> None:
        self.replica, self.personal_parts = replica, personal_parts
        self.compression: ClientCompression | None = None
        if pattern.compress != NONE:
            own, seed, rounds = (
                replica.ctx.facts.federated.personal_params,
                key_int(replica.seed, "codec"),
                replica.ctx.total_steps,
            )
            spec = parse(pattern.compress)
            self.compression = ClientCompression(replica.params, spec, own, seed=seed, rounds=rounds, feedback=True)

    def send(self, trained: ClientUpdates) -> ClientUpdates:
        """Return the updates as the server receives them. Non-finite updates are dropped."""
        updates = trained.finite_only()
        if self.personal_parts is not None:
            self.personal_parts.keep_parts(updates)
        if self.compression is None:
            return updates
        for row, client in enumerate(updates.clients):
            self.compression.transmit([update[row] for update in updates.updates], self.replica.step, client)
        return updates.finite_only()  # a codec with a narrow range can overflow
