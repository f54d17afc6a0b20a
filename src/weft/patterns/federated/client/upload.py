"""The chain of stages that an update passes through before it leaves a client."""

from __future__ import annotations

from collections.abc import Callable

import torch

from weft.patterns.federated.client_updates import ClientUpdates, rows_of
from weft.patterns.federated.compression import ClientCompression
from weft.patterns.federated.privacy_options import Privacy

#: Transforms the updates of a round, given its zero-based number. A stage may work in place.
Stage = Callable[[ClientUpdates, int], ClientUpdates]
ROUNDING_MARGIN = 1 - 2**-20  # keeps a clipped update within its norm after it is rounded to float32


class UploadChain:
    """An ordered chain of stages: drop non-finite updates, keep personal layers, clip, and compress.

    Secure aggregation masks the result in place of compression. Noise is added where the guarantee needs it: in each
    local step for example-level privacy, and to the sum of the clipped updates for client-level privacy.

    Args:
        compression: The codec for updates, if any.
        keep_personal: A stage that removes the layers that stay on the client.
    """

    def __init__(
        self, privacy: Privacy, compression: ClientCompression | None, keep_personal: Stage | None = None
    ) -> None:
        self.compression = compression
        self.non_finite = set[int]()  # the clients whose updates were dropped; the caller clears it
        self.stages: list[Stage] = [self._drop_non_finite]
        if keep_personal is not None:
            self.stages.append(keep_personal)
        if privacy.level == "client":
            self.stages.append(lambda updates, _: clip_updates(updates, privacy.clip))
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


def clip_updates(updates: ClientUpdates, clip: float) -> ClientUpdates:
    """Scale each client's finite update in place to a norm of at most ``clip``, and withhold its statistics."""
    norms = [torch.linalg.vector_norm(rows_of(each), dim=1, dtype=torch.float64) for each in updates.updates]
    scale = (clip * ROUNDING_MARGIN / torch.linalg.vector_norm(torch.stack(norms), dim=0)).clamp_(max=1.0)
    for each in updates.updates:
        each.mul_(scale.view(-1, *[1] * (each.dim() - 1)))
    return updates._replace(losses=[0.0] * len(scale), weights=[1.0] * len(scale), logged={})
