"""The event loop of a server process.

Every server process has a ``ShardServer``, which holds its shards, and the first one also has a ``Coordinator``. With
replicas, any server can become the coordinator, so each has a ``Coordinator`` and a ``Replication``. A message is
validated before memory is allocated for its payload.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any, cast

import numpy as np

from weft.comm.endpoint import Arrival, Joined, Lost, Silent
from weft.comm.framing import Head
from weft.comm.send_buffers import Bytes
from weft.engine.context import Context, SafePoint
from weft.errors import CommError, DeadlineExceeded, PeerLost, TaskError
from weft.machine.allocator import reuse_memory_between_steps
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.coordinator import Coordinator
from weft.patterns.parameter_server.coordination.replication import Replication
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.serving.message_validation import GRADIENTS
from weft.patterns.parameter_server.serving.server import Handlers, ShardServer
from weft.patterns.parameter_server.tensor_layout import shard_layouts

TICK_S = 0.5  # the interval at which an idle server checks for a stop request
UNSETTLED_TICK_S = 0.02  # the same interval during a failover
CATCH_UP_BATCHES = 8  # batches that a restarted server skips at a time, so that it stays responsive while catching up


def serve(ctx: Context) -> Iterator[SafePoint]:
    """Run a server until the run ends. This is the entry point of the server role."""
    try:
        process = ServerProcess(ctx)
    except RuntimeError as error:
        if "No CUDA GPUs are available" not in str(error):
            raise
        raise TaskError(
            f"{type(ctx.task).__name__} uses a GPU on a parameter server, but servers run on the CPU. Use self.device "
            "instead of .cuda() or 'cuda' in data(), model() and optimizer()."
        ) from error
    if ctx.facts.model.build.sliced_tables and ctx.config.cluster != "inprocess":
        reuse_memory_between_steps("cpu", ctx.pattern.name)
    yield from process.run()


class ServerProcess:
    """A single-threaded dispatcher for messages from workers, other servers and the server itself."""

    def __init__(self, ctx: Context) -> None:
        pattern = cast(ParameterServer, ctx.pattern)
        self.server = ShardServer(ctx, shard_layouts(pattern, ctx.facts))
        self.coordinator: Coordinator | None = None
        self.replication: Replication | None = None
        self.handlers: Handlers = {
            m.Push: self.on_push,
            **self.server.handlers,
        }
        if pattern.replicas > 1 or ctx.rank == ctx.world:
            self.coordinator = Coordinator(self.server, self.poll, self.may_lead)
            self.handlers |= {
                m.Join: self.on_join,
                **self.coordinator.handlers,
            }
            if pattern.replicas > 1:
                self.replication = Replication(self.server, self.coordinator, self.dispatch)
                self.handlers |= self.replication.handlers

    def run(self) -> Iterator[SafePoint]:
        """Lead while this server is the coordinator and follow otherwise, until the run ends."""
        server = self.server
        coordinator = self.coordinator
        if coordinator is None:
            server.full_model.release()  # only the coordinator reassembles the full model
        if self.replication is not None and self.replication.is_blank:
            self.replication.rejoin()
        try:
            while not server.has_ended:
                if coordinator is None or not coordinator.leads:
                    yield from self.follow()
                    continue
                yield from coordinator.lead()
                if coordinator.leads and not server.has_ended:  # otherwise another server has taken over
                    coordinator.finish()
                    return
        except GeneratorExit:
            if coordinator is not None and coordinator.leads:
                coordinator.finish()
            raise

    def follow(self) -> Iterator[SafePoint]:
        """Handle one event while another server coordinates, and yield a safe point if an update was applied."""
        version = self.server.version
        self.poll()
        if self.server.version > version:
            if self.coordinator is not None:
                checkpoint = self.coordinator.checkpoint
                checkpoint.follow(min(self.server.version, checkpoint.position + CATCH_UP_BATCHES))
            yield self.server.safe_point()

    def may_lead(self) -> bool:
        return self.replication is None or self.replication.is_in_force

    # -- messages

    def poll(self) -> None:
        """Wait briefly for the next event and serve it, then run the periodic checks."""
        coordinator = self.coordinator
        replication = self.replication
        waits_s = [TICK_S]
        if replication is not None and not replication.elections.is_settled:
            waits_s = [UNSETTLED_TICK_S]
        if coordinator is not None:
            waits_s += coordinator.presence.waits(time.monotonic())
        self.receive(min(waits_s))

        # Timeouts can expire without any event.
        if coordinator is not None:
            coordinator.assign_work()  # a worker may have recovered, or waited long enough
            coordinator.presence.check(self.server.endpoint.silent, time.monotonic())
        if replication is not None:
            replication.elections.tick()
            self.dispatch_own_messages()

    def receive(self, timeout_s: float) -> None:
        self.dispatch_own_messages()
        try:
            event = self.server.endpoint.recv_any(timeout_s, self.place)
        except DeadlineExceeded:
            return
        if isinstance(event, Arrival):
            message = m.decode(event.head.meta)
            self.dispatch(event.peer, message, event.payload)
        elif isinstance(event, Lost):
            self.on_lost(event)
        elif isinstance(event, Joined):
            self.on_connect(event.peer)
        elif isinstance(event, Silent):
            self.on_silent(event)
        self.dispatch_own_messages()

    def dispatch_own_messages(self) -> None:
        while self.server.outbox.to_self:
            message = self.server.outbox.to_self.popleft()
            self.dispatch(self.server.rank, message, payload=())

    def dispatch(
        self,
        peer: int,
        message: m.Any,
        payload: Sequence[memoryview],
    ) -> None:
        """Pass a message to its handler, unless it belongs to another epoch."""
        if self.replication is not None and self.replication.defer_if_early(peer, message, payload):
            return
        if isinstance(message, GRADIENTS):
            memory, rows = self.server.gradients.arrived(peer)
            if self.is_current(message):
                self.handlers[type(message)](peer, message, memory, rows)
            else:
                self.server.gradients.discard(message, memory)
        elif self.is_current(message):
            self.handlers[type(message)](peer, message, payload)

    def is_current(self, message: m.Any) -> bool:
        return (self.replication or self.server).is_current(message)

    def place(self, head: Head) -> Sequence[memoryview]:
        """Validate the header of an incoming message, and return the buffers that will receive its payload.

        Raises:
            CommError: If the message is invalid. The endpoint then closes the connection to the sender.
        """
        message = m.decode(head.meta)
        why = self.refusal(message, head)
        if why:
            raise CommError(
                f"{why} (message type {type(message).__name__})",
                (head.sender,),
            )
        if isinstance(message, GRADIENTS):
            return self.server.gradients.place(message, head)
        if not head.payload_bytes:
            return []
        return [np.empty(head.payload_bytes, np.uint8).data]

    def refusal(self, message: m.Any, head: Head) -> str:
        """Return the reason to reject a message, or "" if it is valid."""
        if type(message) not in self.handlers:
            return f"process {head.sender} sent a message that this server does not handle"
        why = self.server.validator.problem(message, head.sender, head.payload_bytes)
        if why:
            return why
        if not self.is_current(message):
            return ""  # it will be ignored
        if self.coordinator is not None:
            why = self.coordinator.refusal(message, head.sender)
        return why or self.server.refusal(message, head.sender)

    def on_push(
        self,
        peer: int,
        push: m.Push,
        memory: Bytes,
        row_memory: Bytes,
    ) -> None:
        """Store a worker's gradients and acknowledge them.

        If the push includes a completion report, handle it as a request for more work instead of sending an Ack.

        Args:
            memory: The dense gradients, which may be compressed.
            row_memory: The sparse gradients, in the format that ``rows_in`` parses.
        """
        if not self.server.store_gradient(peer, push, memory, row_memory):
            return
        if self.coordinator is not None and push.done is not None:
            ask = m.Ask(push.epoch, push.done)
            self.handlers[m.Ask](peer, ask, ())
        else:
            ack = m.Ack(
                epoch=self.server.epoch,
                shard=push.shard,
                batch=push.batch,
                share=push.share,
            )
            self.server.outbox.send(peer, ack)

    # -- membership

    @property
    def receives_workers(self) -> bool:
        """Whether this server is the coordinator, or will be once a majority has adopted its view."""
        if self.replication is not None and self.replication.adopted:
            return True
        return self.coordinator is not None and self.coordinator.leads

    def on_join(self, peer: int, join: m.Join, _: Any) -> None:
        if self.coordinator is not None and self.receives_workers:
            self.coordinator.welcome_worker(peer, join)

    def on_connect(self, peer: int) -> None:
        if self.replication is not None:
            self.replication.elections.on_connect(peer)
        if peer not in self.server.servers and self.receives_workers:
            self.server.outbox.send(peer, m.Moved(self.server.voter.view))  # the view may have changed since the start

    def on_lost(self, lost: Lost) -> None:
        if self.replication is not None and self.replication.has_missed_end(lost):
            self.server.has_ended = True
            return
        self.server.forget(lost)
        if lost.peer not in self.server.servers:
            if self.coordinator is not None:
                self.coordinator.on_lost_worker(lost)
        elif self.replication is not None:
            self.replication.on_lost_server(lost)
        elif self.must_report_loss(lost.peer):
            raise lost.error or PeerLost(f"Server {lost.peer} is gone ({lost.reason}).", (lost.peer,))

    def on_silent(self, silent: Silent) -> None:
        if silent.peer not in self.server.servers:
            if self.coordinator is not None:
                self.coordinator.on_silent_worker(silent)
        elif self.replication is not None:
            self.replication.on_silent_server(silent)
        elif self.must_report_loss(silent.peer):
            text = f"Server {silent.peer} sent no heartbeat for {silent.seconds:.0f} s."
            raise DeadlineExceeded(text, (silent.peer,))

    def must_report_loss(self, server: int) -> bool:
        """Return True if this process should raise an error when ``server`` fails.

        The coordinator raises for any failed server. The other servers only raise if the coordinator has failed.
        """
        return self.server.voter.view.lead in (server, self.server.rank)
