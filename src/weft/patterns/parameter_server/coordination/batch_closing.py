"""Logic that turns completed global batches into parameter updates and decides the order in which they are applied."""

from __future__ import annotations

import math
from typing import NamedTuple

from weft.errors import CommError, TaskError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.work_queue import Share


class ClosedBatch(NamedTuple):
    """A completed global batch, which the servers will apply as update number ``version``.

    ``shares`` lists the local batches that are included, and ``done`` holds the workers' reports for them.
    """

    version: int
    batch: int
    shares: list[int]
    done: list[m.Done]

    @property
    def factor(self) -> float:
        """The factor that scales the sum of the local gradients."""
        return self.done[0].global_batch_size / sum(done.weight for done in self.done)


class BatchClosing:
    """A queue of completed global batches that decides which one the servers apply next.

    Args:
        version: The number of updates applied so far.
        shards: The number of parameter shards.
        in_order: Whether to apply batches in index order. Otherwise they are applied in the order in which they
            complete.
        wait: Whether all shards must confirm an update before the next one can start.
    """

    def __init__(self, version: int, shards: int, in_order: bool, wait: bool) -> None:
        self.version = version  # the last update that was announced to the servers
        self.shards = shards
        self.in_order = in_order
        self.wait = wait
        self.is_aggregating = False  # an update is being aggregated and has not been applied
        self._done: dict[Share, m.Done] = {}
        self._complete: dict[int, list[int]] = {}  # the local batches of each completed global batch
        self._squared_norms: dict[int, float] = {}  # the squared norm of the pending update, by shard

    def add(self, share: Share, done: m.Done) -> None:
        """Record that all servers have the gradient of a local batch. Duplicate reports are ignored."""
        self._done.setdefault(share, done)

    def complete(self, batch: int, shares: list[int]) -> None:
        """Mark a global batch as ready to apply. ``shares`` lists the local batches to include in the update."""
        self._complete[batch] = shares

    def next(self) -> ClosedBatch | None:
        """Remove and return the next batch to apply.

        Return None if no batch is ready, or if the previous update is still waiting for confirmation.
        """
        batch = self.version if self.in_order else next(iter(self._complete), -1)
        if self.is_aggregating or batch not in self._complete:
            return None
        shares = self._complete.pop(batch)
        done = [self._done.pop(Share(batch, share)) for share in shares]
        for share in [share for share in self._done if share.batch == batch]:
            del self._done[share]
        weight = sum(each.weight for each in done)
        if not weight > 0:
            raise TaskError(
                f"The task's labels or its num_examples() summed to {weight} over all workers at step {batch + 1}. "
                "Each global batch needs a positive total, because the gradient is divided by that total."
            )
        self.version += 1
        self.is_aggregating = self.wait
        return ClosedBatch(self.version, batch, shares, done)

    def confirm(self, server: int, confirmation: m.UpdateReplicated) -> float | None:
        """Record a server's confirmation that all replicas of one shard have received the pending update.

        Once every shard is confirmed, return the global gradient norm. Until then, return None.
        """
        if not self.is_aggregating or confirmation.version != self.version:
            expected = f"update {self.version} is pending" if self.is_aggregating else "no update is pending"
            raise CommError(f"Server {server} confirmed update {confirmation.version}, but {expected}.", (server,))
        self._squared_norms[confirmation.shard] = confirmation.squared_norm
        if len(self._squared_norms) < self.shards:
            return None
        norm = math.sqrt(math.fsum(self._squared_norms.values()))
        self._squared_norms.clear()
        self.is_aggregating = False
        return norm
