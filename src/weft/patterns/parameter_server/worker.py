"""The worker loop: ask for a local batch, pull the changed parameters, compute the gradients and push them.

A worker holds no state that others need, so another worker can take over its local batch.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple, cast

import torch

from weft.codecs.spec import NONE
from weft.engine.attributes.lost_state import DIGESTS
from weft.engine.attributes.worker_attributes import ATTRIBUTES
from weft.engine.context import Context, SafePoint, StepReport
from weft.engine.gradients.flat_buffers import movable
from weft.engine.model.self_assignments import SET_DATA
from weft.engine.state.task_hooks import TASK_STATE
from weft.engine.step.memory_meter import MemoryMeter
from weft.engine.update import Dense, Update
from weft.errors import TaskError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.changed_parameters import ChangedParameters
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.server_connection import EvaluationResult, RunEnded, ServerConnection, ViewChanged
from weft.patterns.parameter_server.shard import describe, untrained
from weft.patterns.parameter_server.task_states import pack_state
from weft.patterns.parameter_server.tensor_layout import bytes_of, copy_all, shard_layouts, tensor_view
from weft.patterns.parameter_server.worker_model import WorkerReplica
from weft.task_support.logged_values import TaskLog


class ParameterTransfer:
    """A helper that loads pulled parameters into a worker's model and copies its gradients to the send buffers.

    If ``borrows`` is true, the model's parameters may point directly into the shared memory of a server on the same
    host. The server updates that memory in place if all workers have released it, and otherwise updates a copy.

    Copies to and from a GPU are blocking, so a buffer may be sent or released as soon as its copy returns.
    """

    def __init__(self, replica: WorkerReplica, connection: ServerConnection, borrows: bool) -> None:
        self.replica = replica
        self.connection = connection
        self.borrows = borrows

        # Only a parameter that is not split across servers can alias a receive buffer.
        sizes = {piece.name: piece.size for layout in connection.layouts for piece in layout.pieces}
        self.movable = {}
        self._strides = {}
        self._placeholders = {}  # what a parameter points at after its buffer is released
        for name, p in movable({n: p for n, p in replica.params.items() if n not in replica.sparse}).items():
            if p.is_cpu and sizes.get(name) == p.numel():
                self.movable[name] = p
                self._strides[name] = p.stride()
                self._placeholders[name] = torch.zeros((), dtype=p.dtype).expand(p.shape)
        self._versions: dict[str, int] = {}  # the version counters of the parameters that alias a receive buffer

        self.running = list(replica.running.values())
        self._pulled_buffers = [torch.zeros_like(buffer) for buffer in self.running]

    @torch.no_grad()
    def load_parameters(self, shards: Sequence[int]) -> None:
        """Load the received values of ``shards`` into the model."""
        for shard in shards:
            layout = self.connection.layouts[shard]
            can_alias = self.borrows or shard not in self.connection.lent
            if not can_alias:
                self.connection.lent.discard(shard)  # released as soon as it is copied

            # Point each parameter at the received values if possible, and copy them otherwise.
            pieces, running = layout.views(self.connection.pop_values(shard))
            targets = []
            sources = []
            for piece, values in zip(layout.pieces, pieces, strict=True):
                p = self.replica.params[piece.name]
                if can_alias and piece.name in self.movable:
                    p.data = values.as_strided(p.shape, self._strides[piece.name])
                    self._versions[piece.name] = p._version
                elif p.is_contiguous():
                    targets.append(p.data.view(-1)[piece.start : piece.stop])
                    sources.append(values)
                else:  # a piece is a range in row-major order, which is not a view of this layout
                    flattened = p.flatten()
                    flattened[piece.start : piece.stop].copy_(values)
                    p.data.copy_(flattened.view(p.shape))
            copy_all(targets, sources)
            for pulled, value in zip(self._pulled_buffers, running, strict=False):
                pulled.copy_(value.view(pulled.shape))
        # Undo the updates of our last local batch.
        for buffer, pulled in zip(self.running, self._pulled_buffers, strict=True):
            buffer.copy_(pulled)

    def stop_borrowing(self, name: str) -> None:
        """Give a parameter its own memory, so that a write reaches neither the server nor the other workers."""
        p = self.movable.get(name)
        if self.borrows and p is not None and self._versions.get(name) == p._version:
            del self._versions[name]
            SET_DATA(p, p.detach().clone())

    def release(self) -> None:
        """Stop using the parameters in a server's shared memory, so that the server can update them in place.

        Raises:
            TaskError: If the task wrote to that memory.
        """
        layouts = self.connection.layouts
        borrowed = {piece.name for shard in self.connection.lent for piece in layouts[shard].pieces}
        for name in borrowed & self.movable.keys():
            p = self.movable[name]
            if p._version != self._versions.get(name, p._version):
                raise TaskError(
                    f"{type(self.replica.task).__name__} wrote to parameter {name!r}, whose memory is shared with a "
                    "server and the other workers on this host. Write to a copy, or use --link tcp to disable shared "
                    "memory."
                )
            p.data = self._placeholders[name]

    @torch.no_grad()
    def write_gradients(self, update: Update) -> list[list[int]]:
        """Copy the gradients and the running buffers into the send buffers.

        Return, for each shard, the indices of the parameter slices that have no gradient.
        """
        missing = []
        send_buffers = self.connection.begin_push(self.replica.sparse_gradients(update))
        for layout, memory in zip(self.connection.layouts, send_buffers, strict=True):
            pieces, running = layout.views(memory)
            absent = []
            sources = []
            targets = []
            for k, (piece, target) in enumerate(zip(layout.pieces, pieces, strict=True)):
                entry = update.entries.get(piece.name)
                if entry is None:
                    absent.append(k)
                    target.zero_()
                else:
                    gradient = cast(Dense, entry).tensor.reshape(-1)
                    sources.append(gradient[piece.start : piece.stop])
                    targets.append(target)
            copy_all(targets, sources)
            for buffer, target in zip(self.running, running, strict=False):
                target.copy_(buffer.reshape(-1))
            missing.append(absent)
        return missing


def work(ctx: Context) -> Iterator[SafePoint]:
    """Run a worker until the run ends. This is the entry point of the worker role."""
    pattern = cast(ParameterServer, ctx.pattern)
    connection = ServerConnection(ctx, shard_layouts(pattern, ctx.facts))
    with suppress(RunEnded), ExitStack() as cleanup:
        replica = WorkerReplica(ctx, connection)
        cleanup.callback(replica.hooks.lost_state.close)
        join_run(replica, connection)
        orders = OrderHandler(ctx, pattern, replica)
        result: m.Done | EvaluationResult | None = None  # of the previous order

        while not connection.has_ended:
            try:
                # Report the previous result, wait for the next order, and carry it out.
                match orders.ask(result):
                    case m.TrainOrder() as order:
                        result = orders.train(order)
                    case m.EvaluateOrder() as order:
                        result = orders.evaluate(order)
                    case m.StateOrder() as order:
                        orders.send_task_state(order)
                        result = None
                    case m.FinishOrder():
                        return
            except ViewChanged:
                # A failover discards the work in progress, and the coordinator assigns it again.
                for compressor in connection.pushes:
                    compressor.rollback()
                result = None
            if isinstance(result, m.Done):
                yield orders.safe_point()


class Request(NamedTuple):
    """When a worker asked for an order and received it, and what it had sent before it asked."""

    asked_at: float
    assigned_at: float
    bytes_before: int
    messages_before: int


class OrderHandler:
    """Carries out the coordinator's orders on one worker. Each method that communicates may raise ViewChanged."""

    def __init__(self, ctx: Context, pattern: ParameterServer, replica: WorkerReplica) -> None:
        self.ctx = ctx
        self.pattern = pattern
        self.replica = replica
        self.connection = replica.connection
        self.transfer = ParameterTransfer(replica, self.connection, borrows=pattern.borrows(ctx.facts))
        dense = {n: p for n, p in replica.model.named_parameters() if n not in replica.sparse}
        self.changed = ChangedParameters(
            dense,
            type(replica.task).__name__,
            restores=bool(ctx.facts.side_effects.writes_parameter),
            prepare=self.transfer.stop_borrowing,
        )
        self.memory = MemoryMeter(ctx, replica.memory)
        may_pull_newer_rows = bool(replica.sparse) and pattern.runs_ahead
        self.has_exact_parameters = not (may_pull_newer_rows or pattern.predicts or pattern.compress_values != NONE)
        self.step = ctx.resume.step if ctx.resume else 0  # the latest one to which this worker has contributed
        self._request = Request(0.0, 0.0, 0, 0)  # of the current order

    def ask(self, result: m.Done | EvaluationResult | None) -> m.Order:
        """Report the ``result`` of the previous order, and wait for the next one."""
        connection = self.connection
        asked_at = time.perf_counter()
        bytes_before = connection.bytes_sent
        messages_before = connection.messages
        order = connection.ask(result)
        self._request = Request(asked_at, time.perf_counter(), bytes_before, messages_before)
        return order

    def train(self, order: m.TrainOrder) -> m.Done:
        """Compute the gradients of a local batch, and push them to the servers."""
        replica = self.replica
        connection = self.connection
        self._pull_parameters(order)
        if order.share == 0:
            replica.on_parameters(min(connection.versions), self.has_exact_parameters)
        pulled_at = time.perf_counter()

        # Compute the gradients of the local batch.
        report = replica.begin_report()
        self.memory.begin()
        with self.changed.during("loss", order.batch + 1):
            update = replica.local_gradients(order.batch, order.share)
        replica.check_tables_unchanged()
        (loss,) = report.losses
        check_finite_loss(loss, order.batch + 1, self.ctx.rank)
        computed_at = time.perf_counter()

        # Push them to the servers.
        absent = self.transfer.write_gradients(update)
        result = m.Done(
            batch=order.batch,
            share=order.share,
            version=min(connection.versions),
            loss=loss,
            weight=update.weight,
            global_batch_size=replica.global_batch_size,
            has_parameters=0 not in connection.lent,
            logged=report.logged.sums(),
        )
        del update  # it is as large as the model, so free it before the next step
        self.transfer.release()
        connection.push(result, absent, replica.example_share if replica.running else None)
        for compressor in connection.pushes:
            compressor.previous_residuals.clear()

        self.step = max(self.step, order.batch + 1)
        self._complete_report(report, pulled_at, computed_at)
        return result

    def evaluate(self, order: m.EvaluateOrder) -> EvaluationResult:
        """Evaluate a part of the validation set. The metrics are sent with the next request."""
        replica = self.replica
        self._pull_parameters(order)
        if order.part == 0:
            replica.on_parameters(min(self.connection.versions), self.has_exact_parameters)
        with self.changed.during("evaluate", self.step):
            totals = replica.validation.evaluate_part(order.part, order.parts)
        replica.check_tables_unchanged()
        return EvaluationResult(
            number=order.number,
            part=order.part,
            sums=bytes_of(totals.flat),
            collected=totals.pack_collected(),
        )

    def send_task_state(self, order: m.StateOrder) -> None:
        """Send the task's state after ``order.version`` updates to the coordinator."""
        connection = self.connection
        replica = self.replica
        if self.ctx.facts.task.saves_state:
            self._pull_parameters(order)
        else:
            replica.catch_up(order.version)
        part: dict[str, Any] = {TASK_STATE: replica.hooks.state(), ATTRIBUTES: replica.attributes.state()}
        if self.ctx.rank == 0 and (self.ctx.facts.task.saves_state or part[ATTRIBUTES]):
            part[DIGESTS] = replica.hooks.lost_state.record()
        state = pack_state(self.ctx, part)
        reply = m.TaskState(connection.epoch, order.version, len(state))
        connection.send(connection.view.lead, reply, [memoryview(state)])

    def safe_point(self) -> SafePoint:
        """Return the safe point that follows a ``TrainOrder``."""
        return SafePoint(
            version=self.step,
            stop=False,
            ended=False,
            report=self.replica.report,
            parts=dict,
            joint=False,
            meta=dict,
            evaluate=dict,
            is_follower=True,
        )

    def _pull_parameters(self, order: m.TrainOrder | m.EvaluateOrder | m.StateOrder) -> None:
        """Load the version of the parameters that ``order`` needs, and tell the task about the updates up to it."""
        connection = self.connection
        if isinstance(order, m.TrainOrder):
            shards = connection.pull(order.version, order.included_version)
        else:
            shards = connection.pull(order.version, exact=self.pattern.predicts)
        self.transfer.load_parameters(shards)
        for table in self.replica.tables:
            table.begin(order.version, is_training=isinstance(order, m.TrainOrder))
        if self.pattern.runs_ahead:  # release the read buffers before other workers' gradients are applied
            connection.endpoint.poll((), "a check for messages")
        self.replica.catch_up(max(order.version, min(connection.versions)))

    def _complete_report(self, report: StepReport, pulled_at: float, computed_at: float) -> None:
        """Record the step's memory, time and traffic."""
        request = self._request
        self.memory.end(report, may_be_last=True)  # the other workers may get all remaining orders
        report.wait_s = request.assigned_at - request.asked_at
        report.exchange_s = pulled_at - request.assigned_at + time.perf_counter() - computed_at
        report.bytes_sent = self.connection.bytes_sent - request.bytes_before
        report.messages = self.connection.messages - request.messages_before

        # The coordinator reports these for all workers.
        report.losses = []
        report.weights = []
        report.logged = TaskLog()
        report.examples = 0


def check_finite_loss(loss: float, step: int, rank: int) -> None:
    if not math.isfinite(loss):
        raise TaskError(
            f"The loss is {loss} on rank {rank} at step {step}, so no update was made. "
            "Lower the learning rate, set -o clip_norm=1.0, or inspect the examples of that step."
        ).at_bad_step(step, rank)


@torch.no_grad()
def join_run(replica: WorkerReplica, connection: ServerConnection) -> None:
    """Join the run, and load the coordinator's frozen parameters and constant buffers."""
    tensors = untrained(replica.model, replica.ctx.facts)
    nbytes = sum(tensor.nbytes for tensor in tensors)
    data = connection.join(describe(replica.model), nbytes)
    offset = 0
    for tensor in tensors:
        if tensor.numel():
            values = tensor_view(data, offset, tensor.numel(), tensor.dtype)
            tensor.copy_(values.view(tensor.shape))
            offset += tensor.nbytes
    replica.buffers.begin()
