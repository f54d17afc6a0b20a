"""The worker loop: ask for a local batch, pull the changed parameters, compute the gradients and push them.

A worker holds no state that others need, so another worker can take over its local batch.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from typing import Any, cast

import numpy as np
import torch

from weft.errors import TaskError
from weft.patterns.context import Context, SafePoint, StepReport
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.changed_parameters import ChangedParameters
from weft.patterns.parameter_server.embedding_lookup import EmbeddingLookup
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.server_connection import Part, RunEnded, ServerConnection, ViewChanged
from weft.patterns.parameter_server.shard import describe, untrained
from weft.patterns.parameter_server.tensor_layout import copy_all, flats
from weft.patterns.parameter_server.worker_model import WorkerModel
from weft.patterns.training.flat_buffers import movable
from weft.patterns.training.loop import MEMORY_STEPS
from weft.patterns.update import Dense, Update


class ParameterTransfer:
    """A helper that loads pulled parameters into a worker's model and copies its gradients to the send buffers.

    If ``borrows`` is true, the model's parameters may point directly into the shared memory of a server on the same
    host. The server updates that memory in place if all workers have released it, and otherwise updates a copy.

    Copies to and from a GPU are blocking, so a buffer may be sent or released as soon as its copy returns.
    """

    def __init__(self, replica: WorkerModel, connection: ServerConnection, borrows: bool) -> None:
        self.replica, self.connection, self.borrows = replica, connection, borrows
        params = replica.params
        whole = {p.name for flat in connection.flats for p in flat.pieces if p.stop - p.start == params[p.name].numel()}
        self.movable = {n: p for n, p in movable(params).items() if n in whole and p.is_cpu}
        self._strides = {n: p.stride() for n, p in self.movable.items()}
        self._nothing = {n: torch.zeros((), dtype=p.dtype).expand(p.shape) for n, p in self.movable.items()}
        self._versions: dict[str, int] = {}  # the version counters of the parameters that alias a receive buffer
        self.running = list(replica.running.values())
        self._read = [torch.zeros_like(buffer) for buffer in self.running]

    @torch.no_grad()
    def take(self, shards: Sequence[int]) -> None:
        """Load the received values of ``shards`` into the model."""
        for shard in shards:
            flat, lent = self.connection.flats[shard], shard in self.connection.lent
            stays = self.borrows or not lent
            if not stays:
                self.connection.lent.discard(shard)  # released as soon as it is copied
            pieces, running = flat.views(self.connection.read_of(shard))
            targets, sources = [], []
            for piece, values in zip(flat.pieces, pieces, strict=True):
                p = self.replica.params[piece.name]
                if stays and piece.name in self.movable:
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
            for kept, value in zip(self._read, running, strict=False):
                kept.copy_(value.view(kept.shape))
        for buffer, kept in zip(self.running, self._read, strict=True):  # undo the updates of our last local batch
            buffer.copy_(kept)

    def release(self) -> None:
        """Stop using the parameters in a server's shared memory, so that the server can update them in place.

        Raises:
            TaskError: If the task wrote to one of those parameters. Writes through ``p.data`` are not detected.
        """
        borrowed = {piece.name for shard in self.connection.lent for piece in self.connection.flats[shard].pieces}
        for name in borrowed & self.movable.keys():
            p = self.movable[name]
            if p._version != self._versions[name]:
                raise TaskError(
                    f"{type(self.replica.task).__name__} wrote to parameter {name!r}, whose memory is shared with a "
                    "server and the other workers on this host. Write to a copy, or use --link tcp to disable shared "
                    "memory."
                )
            p.data = self._nothing[name]

    @torch.no_grad()
    def give(self, update: Update) -> list[list[int]]:
        """Copy the dense gradients and the running buffers into the send buffers.

        Return, for each shard, the indices of the parameter slices that have no gradient.
        """
        missing = []
        for flat, memory in zip(self.connection.flats, self.connection.begin(), strict=True):
            pieces, running = flat.views(memory)
            absent, sources, targets = [], [], []
            for k, (piece, target) in enumerate(zip(flat.pieces, pieces, strict=True)):
                entry = update.entries.get(piece.name)
                if entry is None:
                    absent.append(k)
                    target.zero_()
                else:
                    sources.append(cast(Dense, entry).tensor.reshape(-1)[piece.start : piece.stop])
                    targets.append(target)
            copy_all(targets, sources)
            for buffer, target in zip(self.running, running, strict=False):
                target.copy_(buffer.reshape(-1))
            missing.append(absent)
        return missing


def work(ctx: Context) -> Iterator[SafePoint]:
    """Run a worker until the run ends. This is the entry point of the worker role."""
    connection = ServerConnection(ctx, flats(cast(ParameterServer, ctx.pattern), ctx.facts))
    replica = WorkerModel(ctx)
    pattern = cast(ParameterServer, ctx.pattern)
    done: m.Done | None = None
    part: Part | None = None
    asked_too = False
    step = ctx.resume.step if ctx.resume else 0
    try:
        nbytes = sum(t.nbytes for t in untrained(replica.model, ctx.facts))
        load_untrained(replica, connection.join(describe(replica.model), nbytes), ctx)
        transfer, lookup = (
            ParameterTransfer(replica, connection, pattern.borrows(ctx.facts)),
            EmbeddingLookup(replica, connection),
        )
        dense = {n: p for n, p in replica.model.named_parameters() if n not in replica.sparse}
        changed = ChangedParameters(dense, type(replica.task).__name__)
        memory, watched = replica.memory, 0
        while not connection.over:
            begun, sent, messages = time.perf_counter(), connection.bytes_sent, connection.messages
            try:
                order = connection.ask(done, part, asked_too)
                done, part, asked_too = None, None, False
                asked = time.perf_counter()
                if isinstance(order, m.Finish):
                    return
                if isinstance(order, m.Train):
                    transfer.take(connection.pull(order.version, order.given))
                else:
                    transfer.take(connection.pull(order.version, exact=pattern.predicts))
                if pattern.runs_ahead:  # release the read buffers before other workers' gradients are applied
                    connection.endpoint.look((), "a check for messages")
                pulled = time.perf_counter()
                lookup.begin(order.version)
                if isinstance(order, m.Evaluate):
                    with changed.during("evaluate", step):
                        sums = replica.evaluate_part(order.part, order.parts).flat.numpy().view(np.uint8).data
                    part = Part(order.number, order.part, sums)
                    continue
                replica.report = report = StepReport()
                if memory is not None:
                    memory.begin()
                with changed.during("loss", order.batch + 1):
                    update = replica.local_gradients(order.batch, order.share)
                (loss,), weight = report.losses, update.weight
                if not math.isfinite(loss):
                    raise TaskError(
                        f"The loss is {loss} on rank {ctx.rank} at step {order.batch + 1}, so no update was made. "
                        "Lower the learning rate, set -o clip_norm=1.0, or inspect the examples of that step."
                    )
                computed = time.perf_counter()
                absent, rows = transfer.give(update), lookup.rows(update)
                del update  # it is as large as the model, so free it before the next step
                transfer.release()
                done = m.Done(
                    order.batch,
                    order.share,
                    min(connection.has),
                    loss,
                    weight,
                    replica.global_batch_size,
                    0 not in connection.lent,
                )
                asked_too = connection.push(order.batch, order.share, weight, absent, rows, done)
            except ViewChanged:
                for compressor in connection.pushes:
                    compressor.take_back()
                done, part, asked_too = None, None, False
                continue
            for compressor in connection.pushes:
                compressor.before.clear()
            if memory is not None:
                memory.end()
                report.memory, watched = (memory.peak_bytes, memory.held_bytes), watched + 1
                memory = memory if watched < MEMORY_STEPS else None
            step = max(step, order.batch + 1)
            report.losses, report.weights, report.examples = [], [], 0  # the coordinator reports these for all workers
            report.wait_s, report.exchange_s = asked - begun, pulled - asked + time.perf_counter() - computed
            report.bytes_sent, report.messages = connection.bytes_sent - sent, connection.messages - messages
            yield SafePoint(step, False, False, report, dict, False, dict, dict, is_follower=True)
    except RunEnded:
        return


def load_untrained(replica: WorkerModel, data: np.ndarray[Any, Any], ctx: Context) -> None:
    """Load the coordinator's frozen parameters and constant buffers from ``data``."""
    at = 0
    with torch.no_grad():
        for tensor in untrained(replica.model, ctx.facts):
            if not tensor.numel():  # an empty tensor cannot be viewed as another dtype
                continue
            part = torch.from_numpy(data[at : at + tensor.nbytes].copy()).view(tensor.dtype)
            tensor.copy_(part.view(tensor.shape))
            at += tensor.nbytes
    replica.buffers.begin()
