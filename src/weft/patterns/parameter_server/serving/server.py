"""The core of a parameter server, which stores workers' gradients, updates its shards and serves their parameters."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, cast

from weft.comm.endpoint import Lost
from weft.comm.send_buffers import Bytes
from weft.engine.context import Context, SafePoint, StepReport
from weft.engine.optimizers.metric_schedule import step_on_scores
from weft.engine.update import EPSILON
from weft.errors import CheckpointError, CommError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.compression import shard_compressors
from weft.patterns.parameter_server.membership import ServerStatus, Voter, first_view
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.pushed_gradient import PushedGradient, check_finite
from weft.patterns.parameter_server.serving.chain_replication import ChainReplication
from weft.patterns.parameter_server.serving.gradient_buffers import GradientBuffers
from weft.patterns.parameter_server.serving.message_validation import MessageValidator
from weft.patterns.parameter_server.serving.outbox import Outbox
from weft.patterns.parameter_server.serving.parameter_reads import ParameterReads
from weft.patterns.parameter_server.serving.served_shard import PendingUpdate, ServedShard
from weft.patterns.parameter_server.serving.state_transfer import encode_state
from weft.patterns.parameter_server.shard import FullModel, ShardStore
from weft.patterns.parameter_server.tensor_layout import ShardLayout, are_valid_indices, rows_in
from weft.patterns.parameter_server.work_queue import Share
from weft.resilience.checkpoint_copies import is_disk_error
from weft.resilience.scoreboard import Scores
from weft.utils.manual_pages import with_page

Handlers = dict[type, Callable[..., None]]


class ShardServer:
    """The parameter shards that one server process holds, and the handlers for messages that read or update them."""

    def __init__(self, ctx: Context, layouts: Sequence[ShardLayout]) -> None:
        assert ctx.elastic.endpoint is not None
        self.ctx = ctx
        self.endpoint = ctx.elastic.endpoint
        self.pattern = cast(ParameterServer, ctx.pattern)
        self.rank = ctx.rank
        self.layouts = layouts
        self.servers = range(ctx.world, ctx.world + len(layouts))
        pushes = shard_compressors(ctx, self.pattern.compress, layouts)
        reads = shard_compressors(ctx, self.pattern.compress_values, layouts)
        self.voter = Voter(first_view(self.servers, self.pattern.replicas))
        self.outbox = Outbox(ctx)
        held = self.voter.view.held_by(self.rank) if ctx.elastic.remembered is None else []
        with self.busy() if held and ctx.facts.model.build.sliced_tables else nullcontext():
            self.full_model = FullModel(ctx)
            self.shards = {n: ServedShard(n, ShardStore(self.full_model, layouts[n], self.pattern)) for n in held}
        self.full_model.finish_restore()
        self.version = self.full_model.version
        self.open_from = self.version  # all earlier batches are closed
        self.closed: set[int] = set()  # later batches that are also closed
        self.pending: PendingUpdate | None = None  # the update that is closed but not yet applied
        self.norm = 0.0  # the norm of the last applied update
        self.has_ended = False
        self.validator = MessageValidator(ctx, self.layouts, pushes)
        self.gradients = GradientBuffers(self.layouts, pushes)
        self.chains = ChainReplication(self.rank, self.voter, self.outbox, self.gradients)
        self.reads = ParameterReads(self.outbox, self.voter, reads, self.pattern.predicts)
        self.report = StepReport()
        self.handlers: Handlers = {
            m.Pull: self.on_read,
            m.PullRows: self.on_read,
            m.Close: self.on_close,
            m.ForwardUpdate: self.on_forwarded,
            m.Apply: self.on_apply,
            m.Scored: self.on_scored,
            m.Collect: self.on_collect,
            m.WriteTables: self.on_write_tables,
            m.Leave: self.on_leave,
        }

    def safe_point(self) -> SafePoint:
        """Return a safe point for a server that is not the coordinator."""
        report = self.report
        self.report = StepReport()
        self.outbox.count_into(report)
        return SafePoint(self.version, False, False, report, dict, False, dict, dict, is_follower=True)

    def is_current(self, message: m.Any) -> bool:
        return getattr(message, "epoch", None) in (None, self.epoch)

    def refusal(self, message: m.Any, sender: int) -> str:
        """Return the reason to reject a message of the current epoch, or "" if it is valid."""
        if why := self.validator.problem_in_view(message, sender, self.rank, self.voter.view):
            return why
        if isinstance(message, m.Push):
            return self.validator.problem_of_push(message, sender, self.shards[message.shard].read_versions)
        return ""

    @property
    def epoch(self) -> int:
        return self.voter.view.epoch

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Tell the other processes that this server sends no heartbeats for a while, so that they start no failover."""
        self._send_busy(True)
        yield
        self._send_busy(False)

    def _send_busy(self, busy: bool) -> None:
        if self.pattern.replicas > 1:
            for member in self.endpoint.peers:
                self.outbox.send(member, m.Busy(self.epoch, busy))

    # -- workers

    def on_read(self, peer: int, request: m.Pull | m.PullRows, payload: Sequence[memoryview]) -> None:
        self.reads.answer(peer, request, payload, self.shards[request.shard])

    def store_gradient(self, peer: int, push: m.Push, memory: Bytes, row_memory: Bytes) -> bool:
        """Store a worker's gradient until the coordinator orders the update for its batch.

        Duplicate and late gradients are silently dropped. Return False only if the push has invalid row indices.

        Args:
            memory: The dense gradients, which may be compressed.
            row_memory: The sparse gradients, in the format that ``rows_in`` parses.
        """
        shard = self.shards[push.shard]
        share = Share(push.batch, push.share)
        memory = self.gradients.unpacked(push, memory)
        rows = rows_in(row_memory, shard.layout.tables, push.rows)
        for some, table in zip(rows, shard.store.tables, strict=True):
            if not are_valid_indices(some.indices, len(table)):
                self.gradients.release(push.shard, memory)
                self.outbox.refuse(peer, f"worker {peer} pushed a row outside the {len(table)} rows of a table")
                return False
        if share in shard.held or self.is_closed(push.batch):  # a duplicate, or too late for its batch
            self.gradients.release(push.shard, memory)
        else:
            pushed = PushedGradient(
                memory, push.version, push.weight, peer, frozenset(push.absent), rows, push.example_share
            )
            check_finite(shard.layout, pushed, push.batch)
            shard.held[share] = pushed
        return True

    def is_closed(self, batch: int) -> bool:
        return (
            batch < self.open_from or batch in self.closed or (self.pending is not None and self.pending.batch == batch)
        )

    # -- closing a batch

    def on_close(self, peer: int, close: m.Close, _: Any) -> None:
        begun = time.perf_counter()
        self.pending = PendingUpdate(close.version, close.batch)
        for number in self.voter.view.served_by(self.rank):
            self.aggregate(self.shards[number], close)
        self.report.compute_s += time.perf_counter() - begun
        if not close.wait:
            self.apply()

    def aggregate(self, shard: ServedShard, close: m.Close) -> None:
        if missing := [share for share in close.shares if Share(close.batch, share) not in shard.held]:
            raise CommError(
                f"Server {self.rank} cannot aggregate global batch {close.batch}, because it never received the "
                f"gradient of local batch {missing[0]} for parameter shard {shard.number}."
            )
        pushed = [shard.held.pop(Share(close.batch, share)) for share in close.shares]
        shard.store.aggregate(pushed, close.factor)
        others = [share for share in shard.held if share.batch == close.batch]  # too late to be included
        for each in [*pushed, *(shard.held.pop(share) for share in others)]:
            self.gradients.release(shard.number, each.memory)
        shard.pending = PendingUpdate(close.version, close.batch)
        if close.wait:
            shard.store.compute_norm()
            self.chains.forward_update(shard)

    def on_forwarded(self, peer: int, copy: m.ForwardUpdate, memory: Bytes, row_memory: Bytes) -> None:
        pending = self.chains.receive_update(peer, copy, memory, row_memory, self.shards.get(copy.shard), self.version)
        self.pending = pending or self.pending

    def on_apply(self, peer: int, apply: m.Apply, _: Any) -> None:
        if self.pending is None or self.pending.version != apply.version:
            pending = "no update" if self.pending is None else f"update {self.pending.version}"
            raise CommError(
                f"Server {self.rank} was asked to apply update {apply.version}, but {pending} is pending.", (peer,)
            )
        self.apply(self.scale(apply.norm), apply.norm)
        early = self.chains.early
        self.chains.early = []
        for each in early:
            self.on_forwarded(*each)

    def scale(self, norm: float) -> float:
        limit = self.pattern.clip_norm
        return 1.0 if limit is None else min(1.0, limit / (norm + EPSILON))

    def apply(self, scale: float = 1.0, norm: float = 0.0) -> None:
        assert self.pending is not None
        begun = time.perf_counter()
        self.norm = norm
        for shard in self.shards.values():
            self.step(shard, scale)
        self.mark_applied(self.pending)
        self.report.compute_s += time.perf_counter() - begun
        for shard in self.shards.values():
            self.reads.answer_waiting(shard)

    def step(self, shard: ServedShard, scale: float) -> None:
        self.report.record_rates(shard.store.optimizer)
        shard.store.step(scale)
        shard.pending = None
        shard.forget()

    def mark_applied(self, step: PendingUpdate) -> None:
        """Record that ``step`` has been applied."""
        self.version = step.version
        self.pending = None
        self.closed.add(step.batch)
        while self.open_from in self.closed:
            self.closed.remove(self.open_from)
            self.open_from += 1

    def status(self) -> ServerStatus:
        """Return this server's training progress, to be sent with its vote in an election."""
        copies = [shard.state() for shard in self.shards.values()]
        return ServerStatus(
            self.epoch, self.version, copies, self.open_from, sorted(self.closed), self.norm, self.ctx.scoreboard.scores
        )

    def share_scores(self, scores: Scores) -> None:
        """Apply new validation scores on this server, and send them to all other servers."""
        self.apply_scores(scores)
        for other in sorted(set(self.servers) - {self.rank}):
            self.outbox.send(other, m.Scored(self.epoch, scores))

    def on_scored(self, peer: int, scored: m.Scored, _: Any) -> None:
        self.apply_scores(scored.scores)

    def apply_scores(self, scores: Scores) -> None:
        self.ctx.scoreboard.scores = scores
        for shard in self.shards.values():
            if shard.store.version == scores.step:
                step_on_scores(shard.store.schedule, scores)

    def on_collect(self, peer: int, collect: m.Collect, _: Any) -> None:
        store = self.shards[collect.shard].store
        state = self.full_model.sliced.without_rows(store.state())
        self.outbox.send(peer, *encode_state(self.epoch, collect.shard, store.version, state))

    def send_state(self, peer: int, shard: ServedShard) -> None:
        """Initialize a new replica. Large tables need no copy, because no update follows until they have arrived."""
        store = shard.store
        copies = not self.full_model.sliced
        self.outbox.send(peer, *encode_state(self.epoch, shard.number, store.version, store.state(), copies))

    def on_write_tables(self, peer: int, order: m.WriteTables, _: Any) -> None:
        with self.busy():
            self.outbox.send(peer, self.write_tables(order.destination))

    def write_tables(self, destination: str) -> m.TablesWritten:
        """Add the sliced tables of the shards that this server serves to a checkpoint or a snapshot."""
        assert self.ctx.write_slices is not None
        files = []
        try:
            for number in self.voter.view.served_by(self.rank):
                store = self.shards[number].store
                files += self.ctx.write_slices(destination, self.full_model.sliced.slices(store.state(), store.layout))
        except CheckpointError as error:
            return m.TablesWritten(self.epoch, [], f"Server {self.rank}: {error.message}", is_disk_error(error))
        return m.TablesWritten(self.epoch, files)

    def on_leave(self, peer: int, leave: m.Leave, _: Any) -> None:
        self.has_ended = True

    def forget(self, lost: Lost) -> None:
        """Drop the pending transfers and reads of a disconnected process."""
        self.gradients.forget(lost.peer)
        if lost.peer not in self.servers:
            if not lost.left:
                text = f"Worker {lost.peer} is gone: {lost.reason}"
                self.ctx.emit("warning", text=with_page(text, "parameter_server"))
            for shard in self.shards.values():
                shard.forget_worker(lost.peer)
