"""A shard on one server, with its pending pushes and reads."""

from __future__ import annotations

from typing import Any, NamedTuple

from weft.comm.send_buffers import Bytes
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.membership import CopyState
from weft.patterns.parameter_server.pushed_gradient import PushedGradient
from weft.patterns.parameter_server.shard import ShardStore
from weft.patterns.parameter_server.work_queue import Share


class PendingUpdate(NamedTuple):
    """An update that the coordinator has ordered but this server has not applied yet."""

    version: int
    batch: int


class ServedShard:
    """A server's replica of a shard, together with the requests in progress."""

    def __init__(self, number: int, store: ShardStore) -> None:
        self.number = number
        self.store = store
        self.layout = store.layout
        self.held: dict[Share, PushedGradient] = {}
        self.read_versions: dict[int, int] = {}  # the version that each worker is using
        self.waiting: list[tuple[int, m.Pull | m.PullRows, Any]] = []  # reads of a future version
        # (version, compressed values), keyed by whether they are predicted
        self.compressed: dict[bool, tuple[int, Bytes]] = {}
        self.pending: PendingUpdate | None = None  # the update that is aggregated but not yet applied

    def state(self) -> CopyState:
        pending = self.pending or PendingUpdate(-1, -1)
        return CopyState(self.number, self.store.version, pending.version, self.store.squared_norm, pending.batch)

    def forget(self) -> None:
        """Free the old parameter versions that are no longer needed by any worker or pending gradient."""
        self.store.forget([*self.read_versions.values(), *(p.version for p in self.held.values())])

    def forget_worker(self, worker: int) -> None:
        """Discard the pending read requests of a disconnected worker, and forget which version it was using."""
        self.read_versions.pop(worker, None)
        self.waiting = [request for request in self.waiting if request[0] != worker]

    def drop(self) -> None:
        """Discard all pending gradients, reads and updates."""
        self.held = {}
        self.waiting = []
        self.pending = None
        self.read_versions = {}
        self.forget()
