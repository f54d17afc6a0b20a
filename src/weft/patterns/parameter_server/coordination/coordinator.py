"""The coordinator, which assigns work, schedules parameter updates, and pauses training to evaluate or checkpoint."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import msgspec

from weft.comm.endpoint import Lost, Silent
from weft.engine.context import DELEGATED, LeadershipLost, SafePoint, StepReport
from weft.engine.evaluation.metrics import MetricTotals
from weft.errors import CheckpointError, Incompatible, PeerLost
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.coordination.batch_closing import BatchClosing
from weft.patterns.parameter_server.coordination.checkpoint_builder import CheckpointBuilder
from weft.patterns.parameter_server.coordination.distributed_evaluation import DistributedEvaluation
from weft.patterns.parameter_server.coordination.worker_presence import WorkerPresence
from weft.patterns.parameter_server.serving.message_validation import problem_of_model
from weft.patterns.parameter_server.serving.server import Handlers, ShardServer
from weft.patterns.parameter_server.serving.state_transfer import decode_state
from weft.patterns.parameter_server.shard import describe, untrained
from weft.patterns.parameter_server.task_states import TaskStates
from weft.patterns.parameter_server.tensor_layout import bytes_of
from weft.patterns.parameter_server.work_queue import Patience, Share, WorkQueue
from weft.resilience.checkpoint_folder import Part
from weft.task_support.logged_values import TaskLog
from weft.utils.manual_pages import with_page

SMALL_SHARD_BYTES = 64 << 10  # up to this size, saving two messages matters more than transferring shards in parallel


class Coordinator:
    """The part of a server that assigns work and decides when a global batch is applied.

    Args:
        server: The server that this coordinator runs on.
        poll: A callback that runs one iteration of the server's event loop.
        may_lead: A callback that returns False while an election is undecided.
    """

    def __init__(self, server: ShardServer, poll: Callable[[], None], may_lead: Callable[[], bool]) -> None:
        self.server = server
        self.poll = poll
        self.may_lead = may_lead
        self.ctx = ctx = server.ctx
        self.rank = server.rank
        self.pattern = server.pattern
        self.voter = server.voter
        self.endpoint = server.endpoint
        self.outbox = server.outbox
        config = ctx.config
        is_open = config.max_workers > 0
        patience = Patience(self.pattern.patience)
        self.presence = WorkerPresence(ctx.world, config.min_workers, is_open, patience, self.endpoint.deadline_s)
        self.applied: deque[tuple[int, StepReport]] = deque()  # updates that have not been reported yet
        self.evaluation = DistributedEvaluation(MetricTotals(ctx.task, ctx.facts.task.sums))
        self.states: dict[int, dict[str, Any]] = {}  # by shard, for a checkpoint
        self.written: dict[int, m.TablesWritten] = {}  # by server, for a checkpoint
        self.task_states = TaskStates()
        self.needs_every_worker = ctx.pattern.recovery.needs_every_worker(ctx.facts, ctx.config)
        self.stopping = False
        self.announced = server.version  # the last update that was reported
        self.description = describe(server.full_model.model)
        self.untrained = [bytes_of(t) for t in untrained(server.full_model.model, ctx.facts)]
        self.checkpoint = CheckpointBuilder(ctx, server.full_model, server.layouts)
        self.handlers: Handlers = {
            m.Ask: self.on_ask,
            m.UpdateReplicated: self.on_replicated,
            m.State: self.on_state,
            m.TablesWritten: self.on_tables_written,
            m.TaskState: self.task_states.on_state,
        }
        self.reset_queue()

    def reset_queue(self) -> None:
        """Reset the work queue to the server's current version, with no work in progress."""
        pattern = self.pattern
        shares = self.pattern.workload.num_local_batches(self.ctx.world)
        self.queue = WorkQueue(
            shares, self.server.open_from, pattern.bound, pattern.backup_workers, pattern.start, self.server.closed
        )
        self.presence.idle = []
        self.task_states.begin(None)
        self.snapshot_at = 0  # the version at which training pauses for an adaptive save
        self.closing = BatchClosing(
            self.server.version, len(self.server.layouts), pattern.bound is not None, pattern.waits
        )

    @property
    def leads(self) -> bool:
        return self.voter.view.lead == self.rank and self.may_lead()

    def send_to_followers(self, message: m.Any) -> None:
        for server in sorted(self.voter.view.servers - {self.rank}):
            self.outbox.send(server, message)

    def lead(self) -> Iterator[SafePoint]:
        """Coordinate training until the run ends or another server takes over."""
        total = self.ctx.total_steps
        epoch = self.server.epoch
        self.checkpoint.follow(self.server.version)
        self.count_workers()
        # The previous coordinator may have failed after an update, before it had evaluated and saved.
        if self.is_due(self.server.version):
            self.queue.limit = self.server.version
            yield from self.at_pause(self.server.version, self.applied.pop()[1] if self.applied else StepReport())
        self.resume_training()
        while self.server.version < total and self.leads and self.server.epoch == epoch and not self.server.has_ended:
            self.poll()
            while self.applied and self.leads and self.server.epoch == epoch:
                version, report = self.applied.popleft()
                self.checkpoint.follow(version)
                if version == self.queue.limit:
                    yield from self.at_pause(version, report)
                    if not self.stopping and self.leads and self.server.epoch == epoch:
                        self.resume_training()
                else:
                    self.announced = version
                    yield self.safe_point(version, report)
            self._schedule_requested_pause()

    def _schedule_requested_pause(self) -> None:
        """Bring the next pause forward if a stop was requested or a snapshot is due."""
        if self.leads and not self.stopping and self.ctx.stop_requested():
            self.stopping = True
            self.resume_training()
        elif self.leads and not self.stopping and self.snapshot_at <= self.announced and self.ctx.snapshot_due():
            earliest = max(self.queue.begun, self.queue.closed + 1)
            self.queue.limit = min(self.queue.limit, earliest)
            self.snapshot_at = self.queue.limit

    def resume_training(self) -> None:
        """Let training continue until the next evaluation or checkpoint, or until the step where the run stops."""
        if self.server.version < self.ctx.total_steps:
            if self.stopping:
                begun = self.queue.begun  # if idle, run one more batch, because only a new step gets saved
                self.queue.limit = min(self.ctx.total_steps, max(begun, self.queue.closed + 1))
            else:
                self.queue.pause(self.next_pause(self.server.version))
            self.assign_work()

    def at_pause(self, version: int, report: StepReport) -> Iterator[SafePoint]:
        epoch = self.server.epoch
        with self.server.busy():
            yield self.safe_point(version, report)
            if self.leads and self.server.epoch == epoch:  # otherwise the new coordinator repeats this pause
                self.announced = version

    def is_due(self, version: int) -> bool:
        """Return True if an evaluation or checkpoint is due at ``version`` and may not have finished yet."""
        if version == self.ctx.total_steps or self.ctx.scoreboard.is_due(version):
            return True
        if version > 0 and version == self.ctx.pause_at:
            return True
        return version > max(self.server.full_model.version, self.announced) and self.next_pause(version - 1) == version

    def next_pause(self, version: int) -> int:
        """Return the next version at which the run is saved or evaluated."""
        asked = [every for every in (self.ctx.save_every, self.ctx.config.eval_every, self.ctx.pause_at) if every]
        return min([self.ctx.total_steps, *((version // every + 1) * every for every in asked)])

    def safe_point(self, version: int, report: StepReport) -> SafePoint:
        self.outbox.count_into(report)
        stop = self.stopping and version == self.queue.limit
        ended = version == self.ctx.total_steps
        snapshot = version == self.snapshot_at == self.queue.limit
        at_safe_point = (self.parts, False, self.checkpoint.meta, self.evaluate, self.server.share_scores)
        return SafePoint(version, stop, ended, report, *at_safe_point, leads=True, snapshot=snapshot)

    def finish(self) -> None:
        for worker in self.presence.idle:
            self.outbox.send(worker, m.FinishOrder())
        for other in self.server.servers:
            if other != self.rank:
                self.outbox.send(other, m.Leave())

    # -- work

    def welcome_worker(self, peer: int, join: m.Join) -> None:
        why = problem_of_model(peer, join.model, self.description)
        if not why:
            self.outbox.send(peer, m.Welcome(self.voter.view), self.untrained)
        elif peer < self.ctx.world:
            raise Incompatible(why)
        else:
            self.outbox.send(peer, m.Rejection(why))  # a worker that joins later must not end the run

    def count_workers(self) -> None:
        """Check whether there are enough workers, and report their number if the run is elastic."""
        self.presence.count(time.monotonic())
        if self.presence.is_open and self.leads:
            self.ctx.report_quorum(len(self.presence.workers))

    def on_ask(self, peer: int, ask: m.Ask, payload: Sequence[memoryview]) -> None:
        if self.presence.ask(peer, time.monotonic()):
            self.count_workers()
        if ask.done is not None:
            if not ask.done.has_parameters and 0 in self.server.shards:
                self.server.shards[0].read_versions.pop(peer, None)
            self.on_done(ask.done)
        if ask.part is not None:
            self.evaluation.add(ask.number, ask.part, payload)
        self.assign_work()

    def refusal(self, message: m.Any, sender: int) -> str:
        """Return the reason to reject a message of the current epoch, or "" if it is valid."""
        if isinstance(message, m.Ask | m.UpdateReplicated) and self.voter.view.lead != self.rank:
            return f"process {sender} sent a request for the coordinator to another server"
        return self.server.validator.problem_of_done(message, sender, self.closing.version)

    def assign_work(self) -> None:
        """Assign work to idle workers while any is available."""
        if not self.leads or (self.presence.are_too_few and not self.stopping):
            return
        silent = self.endpoint.silent  # do not wait for unresponsive workers
        keep_own = self.presence.idle and not self.presence.is_open  # each worker computes its own local batch
        reachable = self.presence.awaited.intersection(self.endpoint.peers) - silent if keep_own else set()
        if self.needs_every_worker:
            reachable = set(range(self.ctx.world))
        for worker in [worker for worker in self.presence.idle if worker not in silent]:
            order = self.work_for(worker, reachable)
            if order is not None:
                self.presence.idle.remove(worker)
                if isinstance(order, m.TrainOrder):
                    self.presence.patience.record_start(worker, time.monotonic())
                self.send_order(worker, order)

    def send_order(self, worker: int, order: m.Order) -> None:
        """Send a training or evaluation order to a worker.

        If this server serves shard 0 and has the required version, a training order includes the shard's parameters,
        which saves the worker a round trip. A large shard is left out if there are other shards. The worker requests
        those only once the whole order has arrived, so the other servers' links would be idle until then.
        """
        first = self.server.shards[0] if self.voter.view.chains[0][0] == self.rank else None
        layouts = self.server.layouts
        delays_pulls = len(layouts) > 1 and layouts[0].nbytes > SMALL_SHARD_BYTES
        if first is None or delays_pulls or not isinstance(order, m.TrainOrder) or order.version > first.store.version:
            self.outbox.send(worker, order)
            return
        included_version = msgspec.structs.replace(order, included_version=first.store.version)
        self.server.reads.send_values(worker, first, included_version, first.read_versions.get(worker, -1))

    def work_for(self, worker: int, reachable: Collection[int]) -> m.Order | None:
        server = self.server
        evaluation = self.evaluation
        if self.task_states.take(worker):
            return m.StateOrder(server.epoch, server.version)
        if (part := evaluation.take(worker)) is not None:
            return m.EvaluateOrder(server.epoch, evaluation.number, part, evaluation.parts, server.version)
        share = self.queue.take(worker, not self.presence.patience.remaining_s(worker, time.monotonic()), reachable)
        # A closed batch may not be applied yet. In that case the worker's read waits for it.
        version = self.closing.version if self.queue.bound is None else self.queue.lowest
        return None if share is None else m.TrainOrder(server.epoch, share.batch, share.share, version)

    def on_done(self, done: m.Done) -> None:
        share = Share(done.batch, done.share)
        if not self.server.is_closed(done.batch) and self.has_gradient(share):
            self.closing.add(share, done)
            if shares := self.queue.done(share, done.weight):
                self.closing.complete(done.batch, shares)
                self.close_next()

    def has_gradient(self, share: Share) -> bool:
        """Return True if this server has received the gradient of a local batch for every shard that it serves."""
        return all(share in self.server.shards[number].held for number in self.voter.view.served_by(self.rank))

    def close_next(self) -> None:
        """Turn each global batch that is ready into an update, and tell all servers to aggregate and apply it."""
        while self.leads and (closed := self.closing.next()) is not None:
            report = self.server.report
            report.losses = [d.loss for d in closed.done]
            report.weights = [d.weight for d in closed.done]
            report.logged = TaskLog()
            for done in closed.done:
                report.logged.add(done.logged)
            report.examples = closed.done[0].global_batch_size
            report.staleness = [closed.version - 1 - done.version for done in closed.done]
            waits = self.pattern.waits
            close = m.Close(self.server.epoch, closed.version, closed.batch, closed.shares, closed.factor, waits)
            self.send_to_followers(close)
            self.server.on_close(self.rank, close, ())
            if not waits:
                self.record_update()

    def on_replicated(self, peer: int, confirmation: m.UpdateReplicated, _: Any) -> None:
        if (norm := self.closing.confirm(peer, confirmation)) is not None:
            apply = m.Apply(self.server.epoch, confirmation.version, norm)
            self.send_to_followers(apply)
            self.server.on_apply(self.rank, apply, ())
            self.record_update()
            self.close_next()

    def record_update(self) -> None:
        if self.leads:
            self.applied.append((self.server.version, self.server.report))
            self.server.report = StepReport()

    # -- worker failures

    def on_lost_worker(self, lost: Lost) -> None:
        self.presence.leave(lost.peer)
        self.count_workers()
        if not self.presence.workers and not self.presence.is_open:
            why, blamed = (lost.reason, ()) if lost.error is None else (str(lost.error), lost.error.ranks)
            text = f"All workers are gone. The last one was worker {lost.peer} ({why})."
            raise PeerLost(text, blamed or (lost.peer,))
        self.free(lost.peer)

    def on_silent_worker(self, silent: Silent) -> None:
        text = f"Worker {silent.peer} sent no heartbeat for {silent.seconds:.0f} s. Its work is reassigned."
        self.ctx.emit("warning", text=with_page(text, "parameter_server"))
        self.free(silent.peer)

    def free(self, worker: int) -> None:
        """Reassign the worker's unfinished work."""
        if not self.needs_every_worker:  # otherwise, the launcher restarts the run
            self.queue.lost(worker)
        self.evaluation.free(worker)
        self.assign_work()

    # -- evaluation and checkpoints

    def evaluate(self) -> dict[str, float]:
        """Distribute the validation set among the workers, and return the metrics."""
        if not self.ctx.facts.task.sums:  # the task has no validation set
            return {}
        self.evaluation.begin(self.pattern.workload.num_local_batches(self.ctx.world))
        self.assign_work()
        while not self.evaluation.is_done:
            self.serve_as_coordinator()
        return self.evaluation.metrics()

    def serve_as_coordinator(self) -> None:
        epoch = self.server.epoch
        self.poll()
        if not self.leads or self.server.epoch != epoch:
            raise LeadershipLost(
                f"Server {self.rank} is no longer the coordinator, or the set of active servers has changed."
            )

    def on_state(self, peer: int, state: m.State, payload: Sequence[memoryview]) -> None:
        self.states[state.shard] = decode_state(peer, state, payload)

    def parts(self) -> dict[str, Any]:
        """Gather the shards and return the contents of a checkpoint."""
        server = self.server
        self.states = {n: shard.store.state() for n, shard in server.shards.items()}
        for shard, chain in enumerate(self.voter.view.chains):
            if shard not in self.states:
                self.outbox.send(chain[0], m.Collect(server.epoch, shard, server.version))
        while len(self.states) < len(server.layouts):
            self.serve_as_coordinator()
        parts = self.checkpoint.parts([self.states[shard] for shard in sorted(self.states)], server.version)
        self.add_task_states(parts)
        if server.full_model.sliced:
            parts[DELEGATED] = self.write_tables
        return parts

    def on_tables_written(self, peer: int, written: m.TablesWritten, _: Any) -> None:
        self.written[peer] = written

    def write_tables(self, destination: str) -> list[Part]:
        """Have all servers write their rows of the sliced tables, and return the entries of those files."""
        self.send_to_followers(m.WriteTables(self.server.epoch, destination))
        self.written = {self.rank: self.server.write_tables(destination)}
        while self.voter.view.servers - self.written.keys():
            self.serve_as_coordinator()
        replies = [self.written[server] for server in sorted(self.written)]
        for reply in replies:
            if reply.error:
                raise CheckpointError(reply.error) from (OSError() if reply.is_disk_error else None)
        return [file for reply in replies for file in reply.files]

    def add_task_states(self, parts: dict[str, Any]) -> None:
        states = self.task_states
        states.begin(self.server.version)
        self.assign_work()
        while not states.received:
            self.serve_as_coordinator()

        # Most tasks have no state, and their saves do not wait for a slow worker.
        while self.ctx.facts.task.saves_state or states.has_attributes:
            if not self.presence.workers - self.endpoint.silent - states.received.keys():
                break
            self.serve_as_coordinator()
        states.add_to(parts, self.ctx.world)
