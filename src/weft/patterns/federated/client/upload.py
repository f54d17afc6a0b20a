"""The chain of stages that an update passes through before it leaves a client."""

from __future__ import annotations

from collections.abc import Callable

from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.compression import ClientCompression

#: Transforms the updates of a round, given its zero-based number. A stage may work in place.
Stage = Callable[[ClientUpdates, int], ClientUpdates]


class Upload:
    """An ordered chain of stages: drop non-finite updates, keep personal layers, and compress.

    Args:
        compression: The codec for updates, if any.
        keep_personal: A stage that removes the layers that stay on the client.
    """

    def __init__(self, compression: ClientCompression | None, keep_personal: Stage | None = None) -> None:
        self.compression = compression
        self.non_finite = set[int]()  # the clients whose updates were dropped; the caller clears it
        self.stages: list[Stage] = [self._drop_non_finite]
        if keep_personal is not None:
            self.stages.append(keep_personal)
        if compression is not None:
            self.stages += [compression.transmit_updates, self._drop_non_finite]  # a narrow codec can overflow

    def send(self, updates: ClientUpdates, number: int) -> ClientUpdates:
        """Return the updates of round ``number`` as the server receives them."""
        for stage in self.stages:
            if updates.clients:
                updates = stage(updates, number)
        return updates

    def _drop_non_finite(self, updates: ClientUpdates, number: int) -> ClientUpdates:
        finite = updates.finite_only()
        if finite is not updates:
            self.non_finite |= {*updates.clients} - {*finite.clients}
        return finite
