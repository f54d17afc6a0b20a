"""Chain replication of a shard's updates."""

from __future__ import annotations

from weft.comm.send_buffers import Bytes
from weft.errors import CommError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.membership import Voter
from weft.patterns.parameter_server.serving.gradient_buffers import GradientBuffers
from weft.patterns.parameter_server.serving.outbox import Outbox
from weft.patterns.parameter_server.serving.served_shard import PendingUpdate, ServedShard
from weft.patterns.parameter_server.tensor_layout import pack_rows, rows_in


class ChainReplication:
    """The component of a server that passes each update on to the next replica of a shard.

    The last replica in the chain confirms the update to the coordinator.
    """

    def __init__(self, rank: int, voter: Voter, outbox: Outbox, gradients: GradientBuffers) -> None:
        self.rank = rank
        self.voter = voter
        self.outbox = outbox
        self.gradients = gradients
        #: Updates that arrived before the coordinator's order to apply the previous one.
        self.early: list[tuple[int, m.ForwardUpdate, Bytes, Bytes]] = []

    def forward_update(self, shard: ServedShard) -> None:
        """Forward the shard's pending update to the next replica, or notify the coordinator at the end of the chain."""
        store = shard.store
        view = self.voter.view
        assert shard.pending is not None
        version, batch = shard.pending
        behind = view.successors(shard.number, self.rank)
        if not behind:
            self.outbox.send(view.lead, m.UpdateReplicated(view.epoch, shard.number, version, store.squared_norm))
            return
        counts, sparse = pack_rows(store.rows)
        copy = m.ForwardUpdate(
            view.epoch, shard.number, version, batch, store.squared_norm, sorted(store.absent), counts
        )
        self.outbox.send(behind[0], copy, [store.gradient_memory.data, *sparse])

    def receive_update(
        self,
        peer: int,
        copy: m.ForwardUpdate,
        memory: Bytes,
        row_memory: Bytes,
        shard: ServedShard | None,
        version: int,
    ) -> PendingUpdate | None:
        """Store an update received from the previous replica, and pass it on along the chain.

        Args:
            memory: The update's dense gradients.
            row_memory: Its sparse gradients, in the format that ``rows_in`` parses.
            shard: This server's replica of the shard, or None if it has none.
            version: The number of updates that this server has applied.

        Returns:
            The new pending update, or None if it was postponed because the previous update has not been applied yet.
        """
        if shard is not None and shard.pending is not None and copy.version == shard.pending.version + 1:
            self.early.append((peer, copy, memory, row_memory))
            return None
        if shard is None or shard.pending is not None or copy.version != version + 1:
            raise CommError(
                f"Server {peer} forwarded update {copy.version} of shard {copy.shard}, which this server did not "
                f"expect. The last update that this server applied is {version}.",
                (peer,),
            )
        store = shard.store
        self.gradients.release(copy.shard, store.gradient_memory)
        store.set_gradient(memory, frozenset(copy.absent), rows_in(row_memory, shard.layout.tables, copy.rows))
        store.squared_norm = copy.squared_norm
        shard.pending = PendingUpdate(copy.version, copy.batch)
        self.forward_update(shard)
        return shard.pending
