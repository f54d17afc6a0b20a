"""The worker's side of the protocol: requests to the servers, voting and failover."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, cast

import numpy as np

from weft.comm.endpoint import Arrival, Joined, Lost, Sending, Silent
from weft.comm.framing import Head
from weft.comm.send_buffers import Bytes, SendBufferPool
from weft.engine.context import Context, StepAbandoned
from weft.errors import CommError, DeadlineExceeded, PeerLost
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.compression import shard_compressors
from weft.patterns.parameter_server.membership import View, Voter, first_view
from weft.patterns.parameter_server.pattern import ROW_ROOM, ParameterServer
from weft.patterns.parameter_server.pushed_gradient import PushedGradient, check_finite
from weft.patterns.parameter_server.tensor_layout import IndexedRows, ShardLayout, bytes_of, pack_rows

BETWEEN_EPOCHS = (m.Propose, m.Moved, m.Busy)
POLL_INTERVAL_S = 0.25  # the interval at which a waiting worker checks for lost servers and stop requests


class ServerConnection:
    """A worker's connection to all servers."""

    def __init__(self, ctx: Context, layouts: Sequence[ShardLayout]) -> None:
        assert ctx.elastic.endpoint is not None
        pattern = cast(ParameterServer, ctx.pattern)
        self.endpoint = ctx.elastic.endpoint
        self.layouts = layouts
        self.servers = range(ctx.world, ctx.world + len(layouts))
        self.voter = Voter(first_view(self.servers, pattern.replicas))
        self.detect_s = pattern.detect_s if pattern.replicas > 1 else self.endpoint.deadline_s
        self.replicated = pattern.replicas > 1
        self.can_vote = not ctx.elastic.is_joiner
        self.is_leaving = ctx.stop_requested if ctx.elastic.is_joiner else lambda: False
        self.pushes = shard_compressors(ctx, pattern.compress, layouts)
        self.reads = shard_compressors(ctx, pattern.compress_values, layouts)
        self.rank = ctx.rank
        self.buffers = [
            SendBufferPool(self.endpoint, layout.nbytes, layout.nbytes // ROW_ROOM if layout.tables else 0)
            for layout in layouts
        ]
        self.outgoing: list[OutgoingGradient] = []  # by shard
        self.gone_since: float | None = None
        self.reasons: dict[int, str] = {}
        self.seq = self.bytes_sent = self.messages = 0
        self.has_ended = False  # the coordinator has disconnected without an error
        self.has_joined = False
        self.reset()

    def reset(self) -> None:
        """Discard all pulled parameters and their receive buffers, and reset the heartbeat timeouts.

        The buffers cannot be reused after a failover, because a replaced server may still write to them.
        """
        self.values: dict[int, Bytes] = {}  # the received values by shard, possibly in the server's shared memory
        self.lent: set[int] = set()  # the shards whose values are in shared memory
        self._receive_buffers: dict[int, Bytes] = {}  # receive buffers for values that are not read in place
        self._row_buffers: dict[int, memoryview] = {}  # for the rows that each shard has yet to send
        self.invalidate()
        for server in self.servers:
            self.endpoint.patience[server] = self.detect_s

    def invalidate(self) -> None:
        """Mark the local values of all shards as outdated, so that they are pulled again."""
        self.versions = [-1] * len(self.layouts)

    @property
    def view(self) -> View:
        return self.voter.view

    @property
    def epoch(self) -> int:
        return self.voter.view.epoch

    def send(self, server: int, message: m.Any, payload: Sequence[Any] = ()) -> Sending | None:
        """Send a message to a server.

        If shards are replicated and the server is disconnected, do nothing and return None. ``receive_message`` handles
        the failover.
        """
        if self.replicated and server not in self.endpoint.peers:
            return None
        self.seq += 1
        meta = m.encode(message)
        sending = self.endpoint.isend(server, self.seq, meta, payload)
        self.bytes_sent += len(meta) + sum(len(each) for each in payload)
        self.messages += 1
        return sending

    @property
    def must_poll(self) -> bool:
        """Whether the worker must wake up periodically while waiting, to check for a failover or a stop request."""
        return self.replicated or not self.can_vote

    def receive_message(self) -> tuple[int, Any]:
        """Wait for the next message of the current epoch, and return ``(sender, message)``.

        A lost or silent server raises an error, unless a replica can take over.
        """
        while True:
            try:
                event = self.endpoint.recv_any(POLL_INTERVAL_S if self.must_poll else None, self._place)
            except DeadlineExceeded:
                if self.is_leaving():
                    raise RunEnded from None
                self.check_failover()
                continue  # unresponsive servers are reported separately, by a Silent event
            if event.peer not in self.servers:
                continue
            if isinstance(event, Joined) and self.can_vote:
                self.voter.replaced.add(event.peer)
            if isinstance(event, Lost) and self.on_lost(event):
                return event.peer, m.FinishOrder()
            if isinstance(event, Silent) and not self.replicated:
                raise DeadlineExceeded(
                    f"Server {event.peer} sent no heartbeat for {event.seconds:.0f} s.", (event.peer,)
                )
            if isinstance(event, Arrival):
                message = m.decode(event.head.meta)
                if isinstance(message, BETWEEN_EPOCHS):
                    self.vote(event.peer, message)
                elif isinstance(message, m.Welcome) and self.has_joined:
                    continue  # a duplicate reply from a previous coordinator
                elif getattr(message, "epoch", self.epoch) == self.epoch:
                    return event.peer, message

    def on_lost(self, lost: Lost) -> bool:
        self.reasons[lost.peer] = lost.reason if lost.error is None else str(lost.error)
        # otherwise a replica takes over, or the launcher ends the run
        if lost.error is not None and not self.replicated:
            raise lost.error
        if lost.error is None and lost.left and lost.peer == self.view.lead:
            self.has_ended = True
        elif not (lost.left or self.replicated):
            raise PeerLost(f"Server {lost.peer} is gone ({lost.reason}).", (lost.peer,))
        return self.has_ended

    def is_reachable(self, server: int) -> bool:
        return server in self.endpoint.peers and server not in self.endpoint.silent

    def check_failover(self) -> None:
        """Raise PeerLost if a server is unreachable and no replica has taken over within the timeout."""
        reachable = set(self.endpoint.peers) - self.endpoint.silent
        gone = sorted(self.view.servers - reachable)
        if not (self.replicated and gone):
            self.gone_since = None
            return
        if not self.can_vote:  # a replacement server does not know the addresses of workers that joined later
            self.endpoint.reach(gone)
        self.gone_since = self.gone_since or time.monotonic()
        if time.monotonic() - self.gone_since > self.endpoint.deadline_s:
            reason = self.reasons.get(gone[0], "no heartbeat")
            raise PeerLost(f"Server {gone[0]} is gone ({reason}), and no other server took over.", tuple(gone))

    def vote(self, peer: int, message: m.Propose | m.Moved | m.Busy) -> None:
        if isinstance(message, m.Propose):
            if self.can_vote and self.voter.grants(message.epoch, peer, message.view, self.is_reachable):
                self.send(peer, m.Grant(message.epoch, self.view))
            else:
                self.send(peer, m.Deny(self.voter.promised, self.epoch))
        elif isinstance(message, m.Busy):
            self.endpoint.patience[peer] = self.endpoint.deadline_s if message.busy else self.detect_s
        elif self.voter.adopts(message.view):
            self.reset()
            if not self.can_vote:
                self.endpoint.reach(self.view.servers, self.endpoint.deadline_s)
            raise ViewChanged

    def _place(self, head: Head) -> Sequence[memoryview]:
        message = m.decode(head.meta)
        if not head.payload_bytes:
            return []
        expected = self._expected_bytes(message)
        is_old = isinstance(message, m.RowValues) and message.epoch != self.epoch and self._may_be_rows(message, head)
        if head.payload_bytes != expected and not is_old:
            raise CommError(
                f"The {type(message).__name__} message from server {head.sender} has {head.payload_bytes} payload "
                f"bytes instead of {expected}.",
                (head.sender,),
            )
        if isinstance(message, m.Values | m.TrainOrder) and message.epoch == self.epoch:
            shard = message.shard if isinstance(message, m.Values) else 0
            self.lent.discard(shard)
            if self.reads:
                self.values[shard] = np.empty(head.payload_bytes, np.uint8)
                return [self.values[shard].data]
            if head.lent is not None and self.layouts[shard].holds(head.lent):
                self.values[shard] = np.frombuffer(head.lent, np.uint8)
                self.lent.add(shard)
                return [head.lent]
            if shard not in self._receive_buffers:
                self._receive_buffers[shard] = self.layouts[shard].memory()
            self.values[shard] = self._receive_buffers[shard]
            return [self.values[shard].data]
        if isinstance(message, m.RowValues) and message.epoch == self.epoch:
            return [self._row_buffers[message.shard]]
        memory = np.empty(head.payload_bytes, np.uint8)
        if isinstance(message, m.Welcome):
            self.welcome = memory
        return [memory.data]

    def _expected_bytes(self, message: m.Any) -> int:
        if isinstance(message, m.Values) and 0 <= message.shard < len(self.layouts):
            return self._values_bytes(message.shard)
        if isinstance(message, m.TrainOrder) and message.included_version >= 0:
            return self._values_bytes(0)
        if isinstance(message, m.RowValues):
            return len(self._row_buffers.get(message.shard, b""))
        return self.welcome_bytes if isinstance(message, m.Welcome) else 0

    def _may_be_rows(self, rows: m.RowValues, head: Head) -> bool:
        """Return True if the payload size is plausible for a late reply to a lookup sent before a failover."""
        if not 0 <= rows.shard < len(self.layouts) or not 0 <= rows.table < len(self.layouts[rows.shard].tables):
            return False
        table = self.layouts[rows.shard].tables[rows.table]
        count, rest = divmod(head.payload_bytes, table.row_bytes)
        return not rest and count <= table.piece.size

    def _values_bytes(self, shard: int) -> int:
        return self.reads[shard].packed_bytes(0) if self.reads else self.layouts[shard].nbytes

    def pop_values(self, shard: int) -> Bytes:
        """Remove and return the received values of a shard, decompressing them if necessary."""
        received = self.values.pop(shard)
        if not self.reads:
            return received
        memory = self._receive_buffers.setdefault(shard, self.layouts[shard].memory())
        self.reads[shard].unpack(received, memory, 0, 0)
        return memory

    def expect(self, kinds: type | tuple[type, ...]) -> Any:
        server, message = self.receive_message()
        if isinstance(message, m.FinishOrder) and not isinstance(message, kinds):
            raise RunEnded
        if isinstance(message, m.Rejection):
            raise CommError(f"Server {server} rejected the request: {message.why}", (server,))
        if not isinstance(message, kinds):
            raise CommError(f"Server {server} sent an unexpected {type(message).__name__} message.", (server,))
        return message

    # -- requests

    def join(self, model: list[tuple[str, list[int], str]], nbytes: int) -> Bytes:
        """Join the run, and return the raw bytes of the model's frozen parameters and constant buffers.

        ``model`` describes this worker's tensors for the coordinator to verify, and ``nbytes`` is the expected size of
        the result.
        """
        self.welcome = np.empty(0, np.uint8)
        self.welcome_bytes = nbytes
        if not self.can_vote and not self.view.servers & set(self.endpoint.peers):
            raise RunEnded  # the run ended while this worker was starting
        while True:
            try:
                self.send(self.view.lead, m.Join(model))
                self.expect(m.Welcome)
            except ViewChanged:
                continue
            self.has_joined = True
            return self.welcome

    def ask(self, result: m.Done | EvaluationResult | None) -> m.Order:
        """Report the ``result`` of the previous order to the coordinator, and wait for the next order."""
        if isinstance(result, EvaluationResult):
            ask = m.Ask(self.epoch, None, result.part, result.number, len(result.collected))
            self.send(self.view.lead, ask, [memoryview(bytearray(result.sums) + result.collected)])
        elif result is None or len(self.layouts) > 1:  # a single server takes the push as the request
            self.send(self.view.lead, m.Ask(self.epoch, result))
        if self.is_leaving():  # the finished work is reported, and other workers take over the rest
            raise RunEnded
        return cast(m.Order, self.expect((m.TrainOrder, m.EvaluateOrder, m.StateOrder, m.FinishOrder)))

    def pull(self, version: int, included_version: int = -1, exact: bool = False) -> list[int]:
        """Fetch the parameters into ``values``, and return the indices of the shards that were received.

        Args:
            version: The oldest acceptable parameter version.
            included_version: The version of shard 0 if it arrived with the order, or -1 if it must be fetched too.
            exact: Whether to fetch the actual parameters even if the ``ahead`` option extrapolates them.
        """
        asked = range(1 if included_version >= 0 else 0, len(self.layouts))
        if exact:
            self.invalidate()
        for shard in asked:
            self.send(self.view.chains[shard][0], m.Pull(self.epoch, shard, version, self.versions[shard], exact))
        for _ in asked:
            values = self.expect(m.Values)
            self.versions[values.shard] = values.version
        if exact:
            self.invalidate()
        if included_version >= 0:
            self.versions[0] = included_version
        return sorted(self.values)

    def begin_push(self, rows: Sequence[Sequence[IndexedRows]]) -> list[Bytes]:
        """Write each shard's sparse gradients to a free buffer, and return the room for the dense ones before them.

        The previous buffers may still be in use by the servers.
        """
        self.outgoing = []
        for layout, pool, tables in zip(self.layouts, self.buffers, rows, strict=True):
            counts, parts = pack_rows(tables)
            buffer = pool.take(sum(map(len, parts)))
            end = layout.nbytes
            for part in parts:
                buffer[end : end + len(part)] = part
                end += len(part)
            self.outgoing.append(OutgoingGradient(buffer, buffer[: layout.nbytes], end, counts))
        return [each.dense for each in self.outgoing]

    def pull_rows(self, requests: Iterable[tuple[int, int, IndexedRows]], version: int) -> None:
        """Fetch rows of a sparse table from all its servers at once.

        Each request has a shard, the table's number in it, and the indices whose values are to be filled in.
        """
        self._row_buffers = {}
        for shard, table, (indices, values) in requests:
            if count := len(indices):
                self._row_buffers[shard] = bytes_of(values)
                request = m.PullRows(self.epoch, shard, version, table, count)
                self.send(self.view.chains[shard][0], request, [bytes_of(indices)])
        while self._row_buffers:
            self._row_buffers.pop(self.expect(m.RowValues).shard, None)

    def push(self, done: m.Done, absent: Sequence[list[int]], example_share: float | None = None) -> None:
        """Send the buffers of ``begin_push`` to the servers.

        With a single server, the push also serves as the request for more work.
        """
        is_single_server = len(self.layouts) == 1
        for shard, (buffer, dense, nbytes, counts) in enumerate(self.outgoing):
            report = done if is_single_server else None
            push = m.Push(
                self.epoch,
                shard,
                done.batch,
                done.share,
                self.versions[shard],
                done.weight,
                absent[shard],
                counts,
                report,
                example_share,
            )
            payload = [buffer[:nbytes].data]
            if self.pushes:
                check_finite(self.layouts[shard], PushedGradient(dense, 0, done.weight, self.rank), done.batch)
                packed = self.pushes[shard].pack(dense, done.batch, done.share, feedback=True)
                payload = [packed.data, buffer[len(dense) : nbytes].data]
            if sending := self.send(self.view.chains[shard][0], push, payload):
                self.buffers[shard].sent(buffer, sending)
            self.buffers[shard].leave(buffer)
        for shard in self.lent:
            self.versions[shard] = -1
        self.lent.clear()
        if not is_single_server:
            for _ in self.layouts:
                self.expect(m.Ack)


class OutgoingGradient(NamedTuple):
    """A send buffer whose first ``nbytes`` hold a shard's ``dense`` gradients, and ``counts`` rows of its tables."""

    buffer: Bytes
    dense: Bytes
    nbytes: int
    counts: list[int]


class EvaluationResult(NamedTuple):
    """A worker's metric sums for one part of the validation set. ``number`` identifies the evaluation."""

    number: int
    part: int
    sums: memoryview
    collected: bytes = b""  # the values of weft.PerExample


class ViewChanged(StepAbandoned):
    """Raised after a failover, to make the worker drop its current work and ask the coordinator for more."""


class RunEnded(Exception):
    """Raised to stop the worker loop when the run has ended or this worker is leaving it."""
