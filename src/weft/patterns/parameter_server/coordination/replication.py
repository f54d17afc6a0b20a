"""The part of a server that takes up a new view: which shards it holds copies of, and who leads."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from weft.comm.endpoint import Lost, Silent
from weft.errors import CommError
from weft.patterns.context import StepReport
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.coordinator import Coordinator
from weft.patterns.parameter_server.coordination.election import Succession
from weft.patterns.parameter_server.serving.served_shard import ServedShard
from weft.patterns.parameter_server.serving.server import Handlers, Server
from weft.patterns.parameter_server.serving.state_transfer import decode_state
from weft.patterns.parameter_server.shard import ShardCopy

SAID_BETWEEN_EPOCHS = (m.Propose, m.Grant, m.Deny, m.Install, m.Ready, m.Join, m.Leave)


class Replication:
    """What a server does where several hold copies of each other's shards. ``take``: gives the process a message."""

    def __init__(self, server: Server, coordinator: Coordinator, take: Callable[..., None]) -> None:
        self.server, self.coordinator, self.take = server, coordinator, take
        self.ctx = ctx = server.ctx
        self.rank, self.voter, self.endpoint, self.outbox = server.rank, server.voter, server.endpoint, server.outbox
        self.voter.be(ctx.elastic.remembered or b"")
        self.kept = (-1, -1)  # what was promised, and the epoch of the view, as they are kept
        self.outbox.before_sending = self.keep_promise
        self.expected: set[int] = set()  # shards of which we are to be given a copy
        self.is_blank = (
            ctx.elastic.remembered is not None
        )  # it took the place of one that was killed, and has none of its copies
        self.early: list[tuple[int, m.State, Sequence[memoryview]]] = []  # copies that came before their view
        self.is_active = not self.is_blank  # all are ready for the view, and a majority has it
        self.adopted: set[int] = set()  # who has it, as far as we know; empty before all servers are ready
        self.succession = Succession(server, self, ctx.world + len(server.flats))
        self.handlers: Handlers = {m.Ask: self.on_ask, m.State: self.on_state, **self.succession.handlers}
        self.expect_signs()

    def expect_signs(self) -> None:
        for server in self.server.servers:
            if server != self.rank:
                self.endpoint.patience[server] = self.server.pattern.detect_s

    @property
    def is_in_force(self) -> bool:
        """Whether this server's view is the newest, and a majority has it."""
        return self.is_active and self.voter.is_free and not self.succession.is_behind

    def come_back(self) -> None:
        """To the others, who give it copies. What the one before had promised binds it, too."""
        self.succession.come_back()
        self.coordinator.presence.workers -= self.endpoint.reach(range(self.ctx.world))  # who computes answers later
        there = set(self.server.servers) - self.endpoint.reach(self.server.servers)
        self.succession.busy = self.endpoint.reach(there, self.server.pattern.detect_s)
        self.ctx.tell("back")

    # -- frames

    def keep_promise(self) -> None:
        """Before anybody hears of a promise it is kept for who may take this one's place."""
        if self.kept != (now := (self.voter.promised, self.server.epoch)):
            self.kept = now
            self.ctx.elastic.remember(bytes(self.voter))

    def is_current(self, message: m.Any) -> bool:
        """Whether it is of an epoch in which this server may still take part."""
        if isinstance(message, SAID_BETWEEN_EPOCHS):
            return True
        return self.server.is_current(message) and self.voter.is_free and not self.is_blank

    def puts_aside(self, peer: int, message: m.Any, payload: Sequence[memoryview]) -> bool:
        """True for a copy that comes before its view: it is taken later. A server that is behind is told so."""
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

    # -- a view

    def install(self, install: m.Install) -> None:
        """It is this server's from now on: all its copies go to one version, and what is not applied is given up."""
        server, coordinator = self.server, self.coordinator
        view, fresh = install.view, {(shard, member) for shard, member in install.fresh}
        self.is_active, coordinator.closing.is_joining, self.is_blank = False, False, False
        self.adopted, coordinator.presence.idle, server.chains.early = set(), [], []
        coordinator.evaluation.drop()
        coordinator.states = {}
        self.expect_signs()
        was = server.version
        coordinator.applied.clear()
        server.take_scores(install.scores)  # they may be of the version that a copy has,
        for number, shard in list(server.shards.items()):
            if self.rank in view.chains[number] and (number, self.rank) not in fresh:
                self.bring(shard, install)
            else:
                shard.drop()
                del server.shards[number]
        server.version, server.norm, server.pending = install.version, install.norm, None
        server.open_from, server.closed = install.lowest, set(install.closed)
        server.take_scores(install.scores)  # or of the one that it was brought to
        if server.version > was and view.lead == self.rank:
            coordinator.applied.append((server.version, server.report))
        server.report = StepReport()
        for number, member in sorted(fresh):
            if view.chains[number][0] == self.rank and number in server.shards:
                server.send_state(member, server.shards[number])
        self.expected = set(view.held_by(self.rank)) - server.shards.keys()
        early, self.early = self.early, []
        for peer, state, payload in early:
            if state.epoch >= view.epoch:
                self.take(peer, state, payload)
        self.tell_ready()

    def bring(self, shard: ServedShard, install: m.Install) -> None:
        """To the version that all go to."""
        if shard.joined is not None and shard.joined.version == install.version:
            shard.holding.step(self.server.scale(install.norm))
        shard.drop()
        # New memory: one that is left out may still be sent what was joined.
        shard.holding.take(shard.flat.memory(), frozenset(), [])
        if shard.holding.version != install.version:
            raise CommError(
                f"server {self.rank} has shard {shard.number} after {shard.holding.version} updates, and all are to go on from {install.version}"
            )

    def on_state(self, peer: int, state: m.State, payload: Sequence[memoryview]) -> None:
        if state.shard not in self.expected:
            self.coordinator.on_state(peer, state, payload)
            return
        server = self.server
        shard = ServedShard(state.shard, ShardCopy(server.built, server.flats[state.shard], server.pattern))
        shard.holding.become(decode_state(peer, state, payload), state.version)
        server.shards[state.shard] = shard
        self.expected.remove(state.shard)
        self.tell_ready()

    def tell_ready(self) -> None:
        if not self.expected:
            self.outbox.send(self.voter.view.lead, m.Ready(self.server.epoch))

    def announce(self) -> None:
        """All servers are ready for the view that we lead. Who works is told; who asks for work has it, and nobody is given any before a majority has."""
        self.adopted = set(self.succession.took_part)  # all that the view is made of
        for worker in self.endpoint.peers:
            if worker not in self.server.servers:
                self.outbox.send(worker, m.Moved(self.voter.view))
        self.activate_if_known()

    def activate_if_known(self) -> None:
        voters = sum(member < self.succession.members for member in self.adopted)
        if voters >= self.succession.needed and not self.is_active:
            idle, self.is_active = self.coordinator.presence.idle, True
            self.coordinator.take_up()
            self.coordinator.presence.idle = idle
            # others may be cut off with a server that is gone: who asks from now on is there
            self.coordinator.presence.awaited = set(idle)

    # -- who goes

    def has_missed_the_end(self, lost: Lost) -> bool:
        """Whether the last worker leaves a run that has ended while this server was away."""
        return (
            lost.left
            and lost.error is None
            and self.coordinator.presence.workers <= {lost.peer}
            and not self.coordinator.presence.is_open
        )

    def on_lost_server(self, lost: Lost) -> None:
        self.succession.reasons[lost.peer] = reason = lost.reason if lost.error is None else str(lost.error)
        if lost.error is not None or not lost.left:
            self.ctx.tell("warning", text=f"server {lost.peer} is gone: {reason}")

    def on_silent_server(self, silent: Silent) -> None:
        self.ctx.tell("warning", text=f"server {silent.peer} gave no sign of life for {silent.seconds:.1f} s")
