"""Replies to parameter reads, either for a full shard or for rows of a sparse table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from weft.comm.send_buffers import Bytes, SendBufferPool
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.compression import ShardCompressor
from weft.patterns.parameter_server.membership import Voter
from weft.patterns.parameter_server.serving.outbox import Outbox
from weft.patterns.parameter_server.serving.served_shard import ServedShard
from weft.patterns.parameter_server.tensor_layout import are_valid_indices, tensor_view


class ParameterReads:
    """A handler for workers' parameter requests. A request for a future version is queued until that version exists."""

    def __init__(self, outbox: Outbox, voter: Voter, compressors: Sequence[ShardCompressor], predicts: bool) -> None:
        """Initialize the handler.

        ``compressors`` has one entry per shard, or is empty if parameters are sent uncompressed. If ``predicts`` is
        true, workers receive extrapolated parameters for training (the ``ahead`` option).
        """
        self.outbox = outbox
        self.voter = voter
        self.compressors = compressors
        self.predicts = predicts
        self.row_buffers = SendBufferPool(outbox.endpoint, 0)

    def answer(
        self, peer: int, request: m.Pull | m.PullRows, payload: Sequence[memoryview], shard: ServedShard
    ) -> None:
        """Send the requested values, or queue the request until its version is available."""
        if request.version > shard.store.version:
            shard.waiting.append((peer, request, payload))
        elif isinstance(request, m.Pull):
            values = m.Values(self.voter.view.epoch, shard.number, shard.store.version)
            self.send_values(peer, shard, values, request.cached_version, request.exact)
        else:
            self._send_rows(peer, request, payload, shard)

    def answer_waiting(self, shard: ServedShard) -> None:
        """Answer the queued requests whose version is now available."""
        ready = shard.waiting
        shard.waiting = []
        for peer, request, payload in ready:
            self.answer(peer, request, payload, shard)

    def send_values(
        self, peer: int, shard: ServedShard, message: m.Values | m.TrainOrder, cached_version: int, exact: bool = False
    ) -> None:
        """Send ``message`` to a worker, with the shard's parameters as its payload.

        Args:
            cached_version: The version that the worker already holds. If it is current, the payload is omitted.
            exact: Whether to skip weight prediction. Compression still applies.
        """
        version = shard.store.version
        shard.read_versions[peer] = -1 if exact else version  # exact values are not used for gradients
        ahead = self.predicts and not exact
        values = shard.store.read_ahead() if ahead else shard.store.read()  # kept for delay compensation
        if self.compressors:
            payload = [] if cached_version == version else [self._compressed(shard, values, ahead).data]
            self.outbox.send(peer, message, payload)
            return
        sending = self.outbox.send(peer, message, [] if cached_version == version else [values.data])
        if sending is not None:
            shard.store.buffers.sent(values, sending)

    def _compressed(self, shard: ServedShard, values: Bytes, ahead: bool) -> Bytes:
        """Return the compressed values of the current version, which are cached for all workers."""
        version = shard.store.version
        if shard.compressed.get(ahead, (-1,))[0] != version:
            shard.compressed[ahead] = (version, self.compressors[shard.number].pack(values, 0, 0, feedback=False))
        return shard.compressed[ahead][1]

    def _send_rows(self, peer: int, request: m.PullRows, payload: Sequence[Any], shard: ServedShard) -> None:
        indices = torch.from_numpy(np.frombuffer(payload[0], np.int64)) if payload else torch.empty(0).long()
        table = shard.store.tables[request.table]
        if not are_valid_indices(indices, len(table)):
            self.outbox.refuse(
                peer, f"worker {peer} requested a row outside the {len(table)} rows of table {request.table}"
            )
            return

        # Gather the rows in a send buffer, which a worker on this host reads through shared memory.
        held = shard.layout.tables[request.table]
        nbytes = len(indices) * held.row_bytes
        buffer = self.row_buffers.take(nbytes)
        rows = tensor_view(buffer, 0, len(indices) * held.width, held.dtype)
        torch.index_select(table, 0, indices, out=rows.view(len(indices), *table.shape[1:]))
        reply = m.RowValues(self.voter.view.epoch, request.shard, request.table)
        if sending := self.outbox.send(peer, reply, [buffer[:nbytes].data]):
            self.row_buffers.sent(buffer, sending)
        self.row_buffers.leave(buffer)
