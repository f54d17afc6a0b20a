"""The server that leads: hands out shares, closes batches, and has the run evaluated, saved and stopped where nothing is half done."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import msgspec

from weft.comm.endpoint import Lost, Silent
from weft.errors import Incompatible, PeerLost
from weft.patterns.base import Context, Deposed, SafePoint, StepReport
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.batch_closing import BatchClosing
from weft.patterns.parameter_server.coordination.checkpoint_builder import CheckpointBuilder
from weft.patterns.parameter_server.coordination.distributed_evaluation import DistributedEvaluation
from weft.patterns.parameter_server.coordination.worker_presence import WorkerPresence
from weft.patterns.parameter_server.serving.message_validation import problem_of_model
from weft.patterns.parameter_server.serving.served_shard import Step
from weft.patterns.parameter_server.serving.server import TICK_S, Server
from weft.patterns.parameter_server.serving.state_transfer import decode_state
from weft.patterns.parameter_server.shard import describe, untrained
from weft.patterns.parameter_server.tensor_layout import Flat, bytes_of
from weft.patterns.parameter_server.work_queue import Patience, Share, WorkQueue
from weft.patterns.training.evaluation import Totals


class Coordinator(Server):
    """The server that decides what workers do, and when a batch is an update."""

    def __init__(self, ctx: Context, all_flats: Sequence[Flat]) -> None:
        super().__init__(ctx, all_flats)
        config = ctx.config
        is_open, patience = config.max_workers > 0, Patience(self.pattern.patience)
        self.presence = WorkerPresence(ctx.world, config.min_workers, is_open, patience, self.endpoint.deadline_s)
        self.applied: deque[tuple[int, StepReport]] = deque()  # that nobody has been told of
        self.evaluation = DistributedEvaluation(Totals(ctx.task, ctx.facts.sums))
        self.states: dict[int, dict[str, Any]] = {}  # by shard, for a checkpoint
        self.stopping = False
        self.announced = self.version  # the last update that was told of
        self.description = describe(self.built.model)
        self.welcome = [bytes_of(t) for t in untrained(self.built.model, ctx.facts)]
        self.checkpoint = CheckpointBuilder(ctx, self.built, self.flats)
        self.take_up()

    def take_up(self) -> None:
        """The work, where nothing is under way."""
        pattern, shares = self.pattern, self.pattern.shares(self.ctx.world)
        self.queue = WorkQueue(
            shares, self.open_from, pattern.bound, pattern.backup_workers, pattern.start, self.closed
        )
        self.presence.idle = []
        self.closing = BatchClosing(self.version, len(self.flats), pattern.bound is not None, pattern.waits)

    @property
    def leads(self) -> bool:
        return self.voter.view.lead == self.rank

    @property
    def others(self) -> list[int]:
        return [server for server in sorted(self.voter.view.servers) if server != self.rank]

    def run(self) -> Iterator[SafePoint]:
        try:
            yield from self.lead()
        except GeneratorExit:
            self.finish()
            raise
        self.finish()

    def lead(self) -> Iterator[SafePoint]:
        """Until the run has ended, or another leads."""
        total, epoch = self.ctx.total_steps, self.epoch
        self.count_workers()
        if self.is_due(self.version):  # who led before was lost after its last update, before all that is done here was
            self.queue.limit = self.version
            yield from self.at_pause(self.version, self.applied.pop()[1] if self.applied else StepReport())
        self.go_on()
        while self.version < total and self.leads and self.epoch == epoch and not self.left:
            self.turn(TICK_S)
            while self.applied and self.leads and self.epoch == epoch:
                version, report = self.applied.popleft()
                self.checkpoint.follow(version)
                if version == self.queue.limit:
                    yield from self.at_pause(version, report)
                    if not self.stopping and self.leads and self.epoch == epoch:
                        self.go_on()
                else:
                    self.announced = version
                    yield self.safe_point(version, report)
            if self.leads and not self.stopping and self.ctx.stop_requested():
                self.stopping = True
                self.go_on()

    def go_on(self) -> None:
        """To the next pause, or to where the run stops."""
        if self.version < self.ctx.total_steps:
            if self.stopping:
                begun = self.queue.begun  # one more where nothing is under way: what is not new is not saved
                self.queue.limit = min(self.ctx.total_steps, max(begun, self.queue.closed + 1))
            else:
                self.queue.pause(self.next_pause(self.version))
            self.hand_out()

    def at_pause(self, version: int, report: StepReport) -> Iterator[SafePoint]:
        epoch = self.epoch
        yield self.safe_point(version, report)
        if self.leads and self.epoch == epoch:  # else who leads now does it again
            self.announced = version

    def is_due(self, version: int) -> bool:
        """It was a pause, and nobody is known to have saved and evaluated there."""
        return version == self.ctx.total_steps or self.ctx.scoreboard.is_due(version)

    def next_pause(self, version: int) -> int:
        """The next version at which the run is saved or evaluated."""
        asked = [every for every in (self.ctx.save_every, self.ctx.config.eval_every, self.ctx.pause_at) if every]
        return min([self.ctx.total_steps, *((version // every + 1) * every for every in asked)])

    def safe_point(self, version: int, report: StepReport) -> SafePoint:
        self.outbox.count_into(report)
        stop = self.stopping and version == self.queue.limit
        ended = version == self.ctx.total_steps
        at_safe_point = (self.parts, False, self.checkpoint.meta, self.evaluate, self.share_scores)
        return SafePoint(version, stop, ended, report, *at_safe_point, leads=True)

    def finish(self) -> None:
        for worker in self.presence.idle:
            self.outbox.send(worker, m.Finish())
        for other in self.servers:
            if other != self.rank:
                self.outbox.send(other, m.Leave())

    # -- work

    def turn(self, timeout_s: float) -> None:
        super().turn(min([timeout_s, *self.presence.waits(time.monotonic())]))
        self.hand_out()  # also to one who has come back, or has waited long enough
        self.presence.check(self.endpoint.silent, time.monotonic())

    def on_join(self, peer: int, join: m.Join, _: Any) -> None:
        why = problem_of_model(peer, join.model, self.description)
        if not why:
            self.outbox.send(peer, m.Welcome(self.voter.view), self.welcome)
        elif peer < self.ctx.world:
            raise Incompatible(why)
        else:
            self.outbox.send(peer, m.Refused(why))  # who comes later does not end the run

    def on_come(self, peer: int) -> None:
        if peer not in self.servers and self.leads:
            self.outbox.send(peer, m.Moved(self.voter.view))  # it may be another than at the start

    def count_workers(self) -> None:
        """Whether there are enough."""
        if self.presence.count(time.monotonic()) and self.leads:
            there, fewest = len(self.presence.workers), self.presence.fewest
            text = f"{there} of at least {fewest} workers are there: the run waits for others to join"
            self.ctx.tell("warning", text=text)

    def on_ask(self, peer: int, ask: m.Ask, payload: Sequence[memoryview]) -> None:
        if self.presence.ask(peer, time.monotonic()):
            self.count_workers()
        if ask.done is not None:
            if not ask.done.has and 0 in self.shards:
                self.shards[0].reading.pop(peer, None)
            self.on_done(peer, ask.done)
        if ask.part is not None:
            self.evaluation.add(ask.number, ask.part, payload)
        self.hand_out()

    def acknowledge(self, peer: int, push: m.Push) -> None:
        if push.done is None:
            super().acknowledge(peer, push)
        else:
            self.on_ask(peer, m.Ask(push.epoch, push.done), ())

    def refusal_now(self, message: m.Any, sender: int) -> str:
        newest = self.closing.version
        return self.validator.problem_of_done(message, sender, newest) or super().refusal_now(message, sender)

    def hand_out(self) -> None:
        """Something to do for everybody who asks, as long as there is."""
        if self.presence.are_too_few and not self.stopping:
            return
        silent = self.endpoint.silent  # who does not answer is not waited for
        keep_own = self.presence.idle and not self.presence.is_open  # each of them computes its own shares
        there = self.presence.awaited.intersection(self.endpoint.peers) - silent if keep_own else set()
        for worker in [worker for worker in self.presence.idle if worker not in silent]:
            order = self.work_for(worker, there)
            if order is not None:
                self.presence.idle.remove(worker)
                if isinstance(order, m.Train):
                    self.presence.patience.begins(worker, time.monotonic())
                self.give(worker, order)

    def give(self, worker: int, order: m.Train | m.Evaluate) -> None:
        """With shard 0 as it is now, if that will do."""
        first = self.shards[0] if self.voter.view.chains[0][0] == self.rank else None
        if first is None or isinstance(order, m.Evaluate) or order.version > first.holding.version:
            self.outbox.send(worker, order)
            return
        given = msgspec.structs.replace(order, given=first.holding.version)
        self.reads.send_values(worker, first, given, first.reading.get(worker, -1))

    def work_for(self, worker: int, there: Collection[int]) -> m.Train | m.Evaluate | None:
        if (part := self.evaluation.take(worker)) is not None:
            return m.Evaluate(self.epoch, self.evaluation.number, part, self.evaluation.parts, self.version)
        share = self.queue.take(worker, not self.presence.patience.left(worker, time.monotonic()), there)
        # what is closed may not be applied yet: then its reading waits
        version = self.closing.version if self.queue.bound is None else self.queue.lowest
        return None if share is None else m.Train(self.epoch, share.batch, share.share, version)

    def on_done(self, peer: int, done: m.Done) -> None:
        share = Share(done.batch, done.share)
        if not self.is_closed(done.batch) and self.has_all_of(share):
            self.closing.add(share, done)
            if shares := self.queue.done(share, done.weight):
                self.closing.complete(done.batch, shares)
                self.close_next()

    def has_all_of(self, share: Share) -> bool:
        """As far as it can be seen here."""
        return all(share in self.shards[number].held for number in self.voter.view.served_by(self.rank))

    def close_next(self) -> None:
        """Have all servers apply the batches whose turn it is."""
        while (closed := self.closing.next()) is not None:
            self.report.losses, self.report.weights = [d.loss for d in closed.done], [d.weight for d in closed.done]
            self.report.examples = closed.done[0].drawn
            self.report.staleness = [closed.version - 1 - done.version for done in closed.done]
            waits = self.pattern.waits
            close = m.Close(self.epoch, closed.version, closed.batch, closed.shares, closed.factor, waits)
            for other in self.others:
                self.outbox.send(other, close)
            self.on_close(self.rank, close, ())

    def on_joined(self, peer: int, joined: m.Joined, _: Any) -> None:
        if (norm := self.closing.joined(peer, joined)) is not None:
            apply = m.Apply(self.epoch, joined.version, norm)
            for other in self.others:
                self.outbox.send(other, apply)
            self.on_apply(self.rank, apply, ())
            self.close_next()

    def count(self, step: Step) -> None:
        super().count(step)
        if self.leads:
            self.applied.append((self.version, self.report))
            self.report = StepReport()

    # -- who goes

    def on_lost(self, lost: Lost) -> None:
        super().on_lost(lost)
        if lost.peer in self.servers:
            return
        self.presence.leave(lost.peer)
        self.count_workers()
        if not self.presence.workers and not self.presence.is_open:
            why, blamed = (lost.reason, ()) if lost.error is None else (str(lost.error), lost.error.ranks)
            text = f"all workers are gone, the last of them member {lost.peer} ({why})"
            raise PeerLost(text, blamed or (lost.peer,))
        self.free(lost.peer)

    def on_lost_server(self, lost: Lost) -> None:
        if lost.error is not None:
            raise lost.error
        raise PeerLost(f"server {lost.peer} is gone ({lost.reason})", (lost.peer,))

    def on_silent(self, silent: Silent) -> None:
        if silent.peer in self.servers:
            self.on_silent_server(silent)
            return
        text = f"worker {silent.peer} gave no sign of life for {silent.seconds:.0f} s: others do what it was at"
        self.ctx.tell("warning", text=text)
        self.free(silent.peer)

    def free(self, worker: int) -> None:
        """What it was at is for others."""
        self.queue.lost(worker)
        self.evaluation.free(worker)
        self.hand_out()

    # -- where nothing is half done

    def evaluate(self) -> dict[str, float]:
        """Held-out metrics; the workers each take a part, added up in their order."""
        self.evaluation.begin(self.pattern.shares(self.ctx.world))
        self.hand_out()
        while not self.evaluation.is_done:
            self.turn_as_lead()
        return self.evaluation.metrics()

    def turn_as_lead(self) -> None:
        epoch = self.epoch
        self.turn(TICK_S)
        if not self.leads or self.epoch != epoch:
            raise Deposed(f"server {self.rank} does not lead any more, or not as it did")

    def collect(self) -> list[dict[str, Any]]:
        """All shards' states, in order."""
        self.states, asked = {n: shard.holding.state() for n, shard in self.shards.items()}, -1
        while len(self.states) < len(self.flats):
            if asked != self.epoch:
                asked = self.epoch
                for shard, chain in enumerate(self.voter.view.chains):
                    if shard not in self.states:
                        self.outbox.send(chain[0], m.Collect(self.epoch, shard, self.version))
            self.turn_as_lead()
        return [self.states[shard] for shard in sorted(self.states)]

    def on_state(self, peer: int, state: m.State, payload: Sequence[memoryview]) -> None:
        self.states[state.shard] = decode_state(peer, state, payload)

    def parts(self) -> dict[str, Any]:
        """A checkpoint as one process would write it."""
        return self.checkpoint.parts(self.collect(), self.version)
