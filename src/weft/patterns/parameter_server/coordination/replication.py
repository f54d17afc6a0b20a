"""A server of a run with replicas: it holds copies of other servers' shards, and may come to lead."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from weft.comm.endpoint import Lost, Silent
from weft.errors import CommError
from weft.patterns.base import Context, SafePoint, StepReport
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.coordinator import Coordinator
from weft.patterns.parameter_server.coordination.election import Succession
from weft.patterns.parameter_server.serving.served_shard import ServedShard
from weft.patterns.parameter_server.serving.server import BETWEEN_EPOCHS, TICK_S, handler_name
from weft.patterns.parameter_server.serving.state_transfer import decode_state
from weft.patterns.parameter_server.shard import ShardCopy
from weft.patterns.parameter_server.tensor_layout import Flat

OF_SUCCESSION = (*BETWEEN_EPOCHS, m.Busy, m.Misses)
SAID_BETWEEN_EPOCHS = (*BETWEEN_EPOCHS, m.Join, m.Leave)
FOLLOWED = 8  # batches at a time by which one who comes back catches up with the data: it answers in between
LOOK_S = 0.02  # how often, while somebody is missed


class Replicated(Coordinator):
    """One of several servers that hold copies of each other's shards."""

    def __init__(self, ctx: Context, all_flats: Sequence[Flat]) -> None:
        super().__init__(ctx, all_flats)
        self.voter.be(ctx.before or b"")
        self.kept = (-1, -1)  # what was promised, and the epoch of the view, as they are kept
        self.outbox.before_sending = self.keep_promise
        self.expected: set[int] = set()  # shards of which we are to be given a copy
        self.is_blank = ctx.before is not None  # it took the place of one that was killed, and has none of its copies
        self.early: list[
            tuple[int, m.State, Sequence[memoryview]]
        ] = []  # copies that came before the view that promises them
        self.is_active = not self.is_blank  # all are ready for the view, and a majority has it
        self.adopted: set[int] = set()  # who has it, as far as we know; empty before all servers are ready
        self.succession = Succession(self, ctx.world + len(all_flats))
        self.expect_signs()

    def expect_signs(self) -> None:
        for server in self.servers:
            if server != self.rank:
                self.endpoint.patience[server] = self.pattern.detect_s

    @property
    def leads(self) -> bool:
        return super().leads and self.is_active and self.voter.is_free and not self.succession.is_behind

    def run(self) -> Iterator[SafePoint]:
        if self.is_blank:
            self.come_back()
        try:
            while not self.left:
                if self.leads:
                    self.checkpoint.follow(self.version)
                    yield from self.lead()
                    if self.has_ended():
                        self.finish()
                        return
                    continue
                version = self.version
                self.turn(TICK_S)
                if self.version > version:
                    self.checkpoint.follow(min(self.version, self.checkpoint.position + FOLLOWED))
                    yield self.point(self.version)
        except GeneratorExit:
            if self.leads:
                self.finish()
            raise

    def come_back(self) -> None:
        """To the others, who give it copies. What the one before had promised binds it, too."""
        self.succession.come_back()
        self.presence.workers -= self.endpoint.reach(range(self.ctx.world))  # who computes answers later
        there = set(self.servers) - self.endpoint.reach(self.servers)
        self.succession.busy = self.endpoint.reach(there, self.pattern.detect_s)
        self.ctx.tell("back")

    def has_ended(self) -> bool:
        """It did not stop leading for another who does."""
        return self.leads and not self.left

    def at_pause(self, version: int, report: StepReport) -> Iterator[SafePoint]:
        self.tell_busy(True)
        yield from super().at_pause(version, report)
        self.tell_busy(False)

    def tell_busy(self, busy: bool) -> None:
        """The run is saved between two of our turns, and nobody hears from us."""
        for member in self.endpoint.peers:
            self.outbox.send(member, m.Busy(self.epoch, busy))

    def is_due(self, version: int) -> bool:
        is_pause = version > self.built.version and self.next_pause(version - 1) == version
        return super().is_due(version) or (is_pause and version > self.announced)

    # -- frames

    def keep_promise(self) -> None:
        """Before anybody hears of a promise it is kept for who may take this one's place."""
        if self.kept != (now := (self.voter.promised, self.epoch)):
            self.kept = now
            self.ctx.keep(bytes(self.voter))

    def turn(self, timeout_s: float) -> None:
        super().turn(timeout_s if self.succession.is_settled else min(timeout_s, LOOK_S))
        self.succession.tend()
        self.settle()

    def handler(self, message: m.Any) -> Callable[..., None]:
        if isinstance(message, OF_SUCCESSION):
            found: Callable[..., None] = getattr(self.succession, handler_name(type(message)))
            return found
        return super().handler(message)

    def hears(self, message: m.Any) -> bool:
        return isinstance(message, OF_SUCCESSION) or super().hears(message)

    def is_current(self, peer: int, message: m.Any) -> bool:
        if isinstance(message, SAID_BETWEEN_EPOCHS):
            return True
        return super().is_current(peer, message) and self.voter.is_free and not self.is_blank

    def refusal_now(self, message: m.Any, sender: int) -> str:
        if isinstance(message, m.Ask | m.Joined) and self.voter.view.lead != self.rank:
            return f"member {sender} asked of this server what only the coordinator does"
        return super().refusal_now(message, sender)

    def take(self, peer: int, message: m.Any, payload: Sequence[memoryview]) -> None:
        if isinstance(message, m.State) and message.epoch > self.epoch:
            self.early.append((peer, message, payload))
            return
        if not self.is_current(peer, message) and peer in self.servers:
            if getattr(message, "epoch", self.epoch) < self.voter.promised:
                self.outbox.send(peer, m.Deny(self.voter.promised, self.epoch))
        super().take(peer, message, payload)

    def on_join(self, peer: int, join: m.Join, _: Any) -> None:
        if self.leads or self.adopted:
            super().on_join(peer, join, _)

    def hand_out(self) -> None:
        if self.leads:
            super().hand_out()

    def on_ask(self, peer: int, ask: m.Ask, payload: Sequence[memoryview]) -> None:
        super().on_ask(peer, ask, payload)
        if self.adopted and not self.is_active:
            self.adopted.add(peer)
            self.activate_if_known()

    def close_next(self) -> None:
        if self.leads:
            super().close_next()

    # -- a view

    def install(self, install: m.Install) -> None:
        """It is this server's from now on: all its copies go to one version, and what is not applied is given up."""
        view, fresh = install.view, {(shard, member) for shard, member in install.fresh}
        self.is_active, self.closing.is_joining, self.is_blank = False, False, False
        self.adopted, self.presence.idle, self.chains.early = set(), [], []
        self.evaluation.drop()
        self.states = {}
        self.expect_signs()
        was = self.version
        self.applied.clear()
        self.take_scores(install.scores)  # they may be of the version that a copy has,
        for number, shard in list(self.shards.items()):
            if self.rank in view.chains[number] and (number, self.rank) not in fresh:
                self.bring(shard, install)
            else:
                shard.drop()
                del self.shards[number]
        self.version, self.open_from, self.closed, self.pending = (
            install.version,
            install.lowest,
            set(install.closed),
            None,
        )
        self.norm = install.norm
        self.take_scores(install.scores)  # or of the one that it was brought to
        if self.version > was and view.lead == self.rank:
            self.applied.append((self.version, self.report))
        self.report = StepReport()
        for number, member in sorted(fresh):
            if view.chains[number][0] == self.rank and number in self.shards:
                self.send_state(member, self.shards[number])
        self.expected = set(view.held_by(self.rank)) - self.shards.keys()
        early, self.early = self.early, []
        for peer, state, payload in early:
            if state.epoch >= view.epoch:
                self.take(peer, state, payload)
        self.tell_ready()

    def bring(self, shard: ServedShard, install: m.Install) -> None:
        """To the version that all go to."""
        if shard.joined is not None and shard.joined.version == install.version:
            shard.holding.step(self.scale(install.norm))
        shard.drop()
        shard.holding.take(
            shard.flat.memory(), frozenset(), []
        )  # one that is left out may still be sent what was joined
        if shard.holding.version != install.version:
            raise CommError(
                f"server {self.rank} has shard {shard.number} after {shard.holding.version} updates, and all are to go on from {install.version}"
            )

    def on_state(self, peer: int, state: m.State, payload: Sequence[memoryview]) -> None:
        if state.shard not in self.expected:
            super().on_state(peer, state, payload)
            return
        shard = ServedShard(state.shard, ShardCopy(self.built, self.flats[state.shard], self.pattern))
        shard.holding.become(decode_state(peer, state, payload), state.version)
        self.shards[state.shard] = shard
        self.expected.remove(state.shard)
        self.tell_ready()

    def tell_ready(self) -> None:
        if not self.expected:
            self.outbox.send(self.voter.view.lead, m.Ready(self.epoch))

    def announce(self) -> None:
        """All servers are ready for the view that we lead. Who works is told; who asks for work has it, and nobody is given any before a majority has."""
        self.adopted = set(self.succession.took_part)  # all that the view is made of
        for worker in self.endpoint.peers:
            if worker not in self.servers:
                self.outbox.send(worker, m.Moved(self.voter.view))
        self.activate_if_known()

    def activate_if_known(self) -> None:
        voters = sum(member < self.succession.members for member in self.adopted)
        if voters >= self.succession.needed and not self.is_active:
            idle, self.is_active = self.presence.idle, True
            self.take_up()
            self.presence.idle = idle
            # others may be cut off with a server that is gone: who asks from now on is there
            self.presence.awaited = set(idle)

    # -- who comes and goes

    def on_come(self, peer: int) -> None:
        self.succession.on_come(peer)
        if peer not in self.servers and (self.leads or self.adopted):
            self.outbox.send(peer, m.Moved(self.voter.view))

    def on_lost(self, lost: Lost) -> None:
        if lost.left and lost.error is None and self.presence.workers <= {lost.peer} and not self.presence.is_open:
            self.left = True  # the run has ended, and we were not there
        else:
            super().on_lost(lost)

    def on_lost_server(self, lost: Lost) -> None:
        self.succession.reasons[lost.peer] = reason = lost.reason if lost.error is None else str(lost.error)
        if lost.error is not None or not lost.left:
            self.ctx.tell("warning", text=f"server {lost.peer} is gone: {reason}")

    def on_silent_server(self, silent: Silent) -> None:
        self.ctx.tell("warning", text=f"server {silent.peer} gave no sign of life for {silent.seconds:.1f} s")
