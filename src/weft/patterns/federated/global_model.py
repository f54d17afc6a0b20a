"""The global model as the clients of a round receive it."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from weft.patterns.federated.client_updates import stacked_zeros
from weft.patterns.federated.compression import ClientCompression
from weft.patterns.federated.device_simulation import Round


class GlobalModel:
    """The parameters and running buffers that the clients of a round start from.

    A worker has a single model in memory, which its clients train in turn. ``restore`` resets that model between
    clients. With FedBuff, a slow client may have started from an earlier version of the global model, so each version
    is kept until its clients have reported.
    """

    def __init__(
        self,
        params: Mapping[str, nn.Parameter],
        running: Mapping[str, Tensor],
        optimizer: torch.optim.Optimizer,
        compression: ClientCompression | None = None,
    ) -> None:
        """Track the trainable ``params`` and ``running`` buffers of a model that ``optimizer`` trains.

        ``compression`` is the codec for the parameters that clients download.
        """
        self.named = params
        self.compression = compression
        self.params: list[Tensor] = list(params.values())
        self.tensors = {**params, **running}  # everything that is sent to a client
        self.running = running
        self.buffers = list(running.values())
        #: PyTorch's fused optimizers assume contiguous memory, and silently give wrong results on views of a shared
        #: buffer.
        self.separate = any(group.get("fused") for group in optimizer.param_groups)
        self.start_flat, start = stacked_zeros(self.params, 1, self.separate)
        self.start = [t[0] for t in start]
        self.start_buffers = [b.clone() for b in self.buffers]
        self.versions: dict[int, list[Tensor]] = {}  # by the number of completed rounds
        self.stale_versions: dict[int, int] = {}  # the starting version of each stale client in this round
        self._uncompressed: list[Tensor] = []

    def set_start(self) -> None:
        """Make the current model the clients' starting point."""
        torch._foreach_copy_(self.start, self.params)
        for start, buffer in zip(self.start_buffers, self.buffers, strict=True):
            start.copy_(buffer)

    def send(self, number: int, selected: Round) -> None:
        """Simulate sending the server's model to the clients of round ``number``, with compression if enabled."""
        self.set_start()
        if self.compression is not None:
            self._uncompressed = [p.detach().clone() for p in self.params]
            self.compression.transmit(self.start, number)
            torch._foreach_copy_(self.params, self.start)
        if selected.begins:
            self.versions[number] = [t.clone() for t in (*self.start, *self.start_buffers)]
            started = dict(zip(selected.clients, selected.begins, strict=True))
            self.stale_versions = {
                c: version for c, version in started.items() if version != number and version in self.versions
            }

    def start_of(self, client: int) -> list[Tensor]:
        """Return the parameters that this client received."""
        return (
            self.versions[self.stale_versions[client]][: len(self.start)]
            if client in self.stale_versions
            else list(self.start)
        )

    def restore(self) -> None:
        """Undo local training by resetting the worker's model to the values that the client received."""
        torch._foreach_copy_(self.params, self.start)
        for buffer, start in zip(self.buffers, self.start_buffers, strict=True):
            buffer.copy_(start)

    def load_version(self, version: int) -> None:
        """Load a saved ``version`` of the global model into the worker's model, and make it the starting point."""
        torch._foreach_copy_([*self.start, *self.start_buffers], self.versions[version])
        self.restore()

    def end_round(self, selected: Round) -> None:
        """Drop the versions that are no longer needed, and restore the server's uncompressed parameters."""
        self.versions = {version: kept for version, kept in self.versions.items() if version in selected.needed}
        if self._uncompressed:
            torch._foreach_copy_(self.params, self._uncompressed)
            self._uncompressed = []
