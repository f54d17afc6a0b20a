"""Failover on a replicated server: switching to the coordinator and shard placement that an election has chosen."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from weft.comm.endpoint import Lost, Silent
from weft.engine.context import StepReport
from weft.errors import CommError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.coordinator import Coordinator
from weft.patterns.parameter_server.coordination.election import ElectionManager
from weft.patterns.parameter_server.serving.served_shard import ServedShard
from weft.patterns.parameter_server.serving.server import Handlers, ShardServer
from weft.patterns.parameter_server.serving.state_transfer import decode_state
from weft.patterns.parameter_server.shard import ShardStore
from weft.utils.manual_pages import with_page

EPOCH_INDEPENDENT = (m.Propose, m.Grant, m.Deny, m.Install, m.ViewInstalled, m.Join, m.Leave)


class Replication:
    """The component of a server that carries out failovers. It is only used when ``replicas`` is above 1.

    ``dispatch`` is a callback that handles a message as if the message had just arrived.
    """

    def __init__(self, server: ShardServer, coordinator: Coordinator, dispatch: Callable[..., None]) -> None:
        self.server = server
        self.coordinator = coordinator
        self.dispatch = dispatch
        self.ctx = ctx = server.ctx
        self.rank = server.rank
        self.voter = server.voter
        self.endpoint = server.endpoint
        self.outbox = server.outbox
        self.voter.restore_from(ctx.elastic.remembered or b"")
        self.kept = (-1, -1)  # the promised epoch and the view's epoch that were last persisted
        self.outbox.before_sending = self.persist_promise
        self.expected: set[int] = set()  # shards whose state we are waiting to receive
        self.is_blank = ctx.elastic.remembered is not None  # it replaces a killed server and has no shards yet
        self.early: list[tuple[int, m.State, Sequence[memoryview]]] = []  # shard states that arrived before their view
        self.is_active = not self.is_blank  # all servers are ready for the view, and a majority has adopted it
        self.adopted: set[int] = set()  # processes known to have the view; empty until all servers are ready
        self.elections = ElectionManager(server, self, ctx.world + len(server.layouts))
        self.handlers: Handlers = {m.Ask: self.on_ask, m.State: self.on_state, **self.elections.handlers}
        self.set_heartbeat_timeouts()

    def set_heartbeat_timeouts(self) -> None:
        for server in self.server.servers:
            if server != self.rank:
                self.endpoint.patience[server] = self.server.pattern.detect_s

    @property
    def is_in_force(self) -> bool:
        """Whether this server's view is the newest one and a majority has adopted it."""
        return self.is_active and self.voter.is_free and not self.elections.is_behind

    def rejoin(self) -> None:
        """Reconnect to the other processes after this server has been restarted to replace a failed one."""
        self.elections.rejoin()
        self.coordinator.presence.workers -= self.endpoint.reach(range(self.ctx.world))  # busy workers respond later
        reachable = set(self.server.servers) - self.endpoint.reach(self.server.servers)
        self.elections.busy = self.endpoint.reach(reachable, self.server.pattern.detect_s)
        self.ctx.emit("back")

    # -- messages

    def persist_promise(self) -> None:
        """Persist this server's vote and view if they have changed.

        This runs before each message is sent, so that a restarted server cannot contradict an earlier vote.
        """
        if self.kept != (now := (self.voter.promised, self.server.epoch)):
            self.kept = now
            self.ctx.elastic.remember(bytes(self.voter))

    def is_current(self, message: m.Any) -> bool:
        """Return True if the message should be handled, and False if it should be ignored because of a failover.

        Election, join and leave messages are always handled. Other messages must belong to the current epoch, and are
        ignored while this server is waiting for a new view.
        """
        if isinstance(message, EPOCH_INDEPENDENT):
            return True
        return self.server.is_current(message) and self.voter.is_free and not self.is_blank

    def defer_if_early(self, peer: int, message: m.Any, payload: Sequence[memoryview]) -> bool:
        """Queue a ``State`` message that belongs to a future epoch, and return True if the message was queued.

        As a side effect, a server that sends a message from an outdated epoch gets a ``Deny`` in reply.
        """
        if isinstance(message, m.State) and message.epoch > self.server.epoch:
            self.early.append((peer, message, payload))
            return True
        if not self.is_current(message) and peer in self.server.servers:
            if getattr(message, "epoch", self.server.epoch) < self.voter.promised:
                self.outbox.send(peer, m.Deny(self.voter.promised, self.server.epoch))
        return False

    def on_ask(self, peer: int, ask: m.Ask, payload: Sequence[memoryview]) -> None:
        self.coordinator.on_ask(peer, ask, payload)
        if self.adopted and not self.is_active:
            self.adopted.add(peer)
            self.activate_if_known()

    # -- installing a view

    def install(self, install: m.Install) -> None:
        """Switch to a new view, bring this server's shards to the agreed version, and discard other pending work."""
        server = self.server
        coordinator = self.coordinator
        view = install.view
        fresh = {(shard, member) for shard, member in install.fresh}
        self.is_active = False
        coordinator.closing.is_aggregating = False
        self.is_blank = False
        self.adopted = set()
        coordinator.presence.idle = []
        server.chains.early = []
        coordinator.evaluation.drop()
        coordinator.states = {}
        self.set_heartbeat_timeouts()
        was = server.version
        coordinator.applied.clear()
        server.apply_scores(install.scores)  # the scores may belong to a shard's current version
        for number, shard in list(server.shards.items()):
            if self.rank in view.chains[number] and (number, self.rank) not in fresh:
                self.catch_up(shard, install)
            else:
                shard.drop()
                del server.shards[number]
        server.version = install.version
        server.norm = install.norm
        server.pending = None
        server.open_from = install.lowest
        server.closed = set(install.closed)
        server.apply_scores(install.scores)  # or they may belong to the version that it has now reached
        if server.version > was and view.lead == self.rank:
            coordinator.applied.append((server.version, server.report))
        server.report = StepReport()
        for number, member in sorted(fresh):
            if view.chains[number][0] == self.rank and number in server.shards:
                server.send_state(member, server.shards[number])
        self.expected = set(view.held_by(self.rank)) - server.shards.keys()
        early = self.early
        self.early = []
        for peer, state, payload in early:
            if state.epoch >= view.epoch:
                self.dispatch(peer, state, payload)
        self.send_ready()

    def catch_up(self, shard: ServedShard, install: m.Install) -> None:
        """Bring a shard to the new view's version, applying its pending update if necessary."""
        if shard.pending is not None and shard.pending.version == install.version:
            shard.store.step(self.server.scale(install.norm))
        shard.drop()
        # Use new memory, because the old gradient may still be in flight to an excluded server.
        shard.store.set_gradient(shard.layout.memory(), frozenset(), [])
        if shard.store.version != install.version:
            raise CommError(
                f"Server {self.rank} cannot continue with parameter shard {shard.number}. Its replica is at version "
                f"{shard.store.version}, but the coordinating server expects version {install.version}."
            )

    def on_state(self, peer: int, state: m.State, payload: Sequence[memoryview]) -> None:
        if state.shard not in self.expected:
            self.coordinator.on_state(peer, state, payload)
            return
        server = self.server
        values = decode_state(peer, state, payload, copies=not server.full_model.sliced)
        store = ShardStore(server.full_model, server.layouts[state.shard], server.pattern, values)
        store.load_state(values, state.version)
        server.shards[state.shard] = ServedShard(state.shard, store)
        self.expected.remove(state.shard)
        self.send_ready()

    def send_ready(self) -> None:
        if not self.expected:
            self.outbox.send(self.voter.view.lead, m.ViewInstalled(self.server.epoch))

    def announce(self) -> None:
        """Send the new view to the workers, once all servers are ready for it.

        A worker confirms the view by asking for work. No work is assigned until a majority of all processes has the
        view.
        """
        self.adopted = set(self.elections.participants)  # the servers of the view
        for worker in self.endpoint.peers:
            if worker not in self.server.servers:
                self.outbox.send(worker, m.Moved(self.voter.view))
        self.activate_if_known()

    def activate_if_known(self) -> None:
        voters = sum(member < self.elections.members for member in self.adopted)
        if voters >= self.elections.needed and not self.is_active:
            idle = self.coordinator.presence.idle
            self.is_active = True
            self.coordinator.reset_queue()
            self.coordinator.presence.idle = idle
            # Other workers may be partitioned off with the lost server, so only wait for those that ask for work.
            self.coordinator.presence.awaited = set(idle)

    # -- failures

    def has_missed_end(self, lost: Lost) -> bool:
        """Return True if the last worker has exited normally, meaning that the run ended without this server."""
        return (
            lost.left
            and lost.error is None
            and self.coordinator.presence.workers <= {lost.peer}
            and not self.coordinator.presence.is_open
        )

    def on_lost_server(self, lost: Lost) -> None:
        self.elections.reasons[lost.peer] = reason = lost.reason if lost.error is None else str(lost.error)
        if lost.error is not None or not lost.left:
            self.ctx.emit("warning", text=with_page(f"Server {lost.peer} is gone: {reason}", "parameter_server"))

    def on_silent_server(self, silent: Silent) -> None:
        text = f"Server {silent.peer} sent no heartbeat for {silent.seconds:.1f} s."
        self.ctx.emit("warning", text=with_page(text, "parameter_server"))
