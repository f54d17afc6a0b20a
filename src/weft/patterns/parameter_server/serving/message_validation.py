"""Validation of incoming messages, before a server allocates memory for their payloads."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

from weft.engine.context import Context
from weft.engine.evaluation.metrics import MetricTotals
from weft.engine.evaluation.per_example import MAX_COLLECTED_BYTES
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.compression import ShardCompressor
from weft.patterns.parameter_server.membership import View
from weft.patterns.parameter_server.pattern import ParameterServer
from weft.patterns.parameter_server.serving.state_transfer import dtype_named
from weft.patterns.parameter_server.task_states import max_state_bytes
from weft.patterns.parameter_server.tensor_layout import INDEX_BYTES, ShardLayout, rows_bytes

# These are tuples, because an inline union would be rebuilt on every isinstance() call.
FROM_WORKERS = (m.Join, m.Ask, m.TaskState, m.Pull, m.PullRows, m.Push)
FROM_SERVERS = (
    *(m.Close, m.ForwardUpdate, m.UpdateReplicated, m.Apply, m.Scored, m.Collect, m.State, m.Leave),
    *(m.Busy, m.Unreachable, m.Propose, m.Install, m.ViewInstalled, m.WriteTables, m.TablesWritten),
)
FROM_COORDINATOR = (m.Close, m.Apply, m.Scored, m.Collect, m.WriteTables)
GRADIENTS = (m.Push, m.ForwardUpdate)
SHARD_REQUESTS = (m.Pull, m.PullRows, m.Push)
VIEWS = (m.Propose, m.Grant, m.Install)
DONE_CARRIERS = (m.Ask, m.Push)

Description = Sequence[tuple[str, list[int], str]]  # name, shape and dtype of each parameter and buffer


class MessageValidator:
    """A validator for the messages that a server receives.

    Each ``problem*`` method returns the reason why a message is invalid, or "" if the message is valid.
    """

    def __init__(self, ctx: Context, layouts: Sequence[ShardLayout], pushes: Sequence[ShardCompressor]) -> None:
        """Initialize the validator.

        ``pushes`` holds each shard's gradient compressor, or is empty without compression.
        """
        self.layouts = layouts
        self.pushes = pushes
        self.servers = range(ctx.world, ctx.world + len(layouts))
        self.total_steps = ctx.total_steps
        self.shares = cast(ParameterServer, ctx.pattern).workload.num_local_batches(ctx.world)
        held = ctx.facts.model.param_bytes + ctx.facts.optimizer.state_bytes + ctx.facts.model.running_bytes
        self.most_state_bytes = 2 * held + (1 << 20)
        self.max_task_bytes = max_state_bytes(ctx.facts.model)
        totals = MetricTotals(ctx.task, ctx.facts.task.sums)
        self.metrics_bytes = totals.flat.nbytes
        self.max_collected_bytes = 2 * MAX_COLLECTED_BYTES if totals.collected else 0  # with room for the framing

    def problem(self, message: m.Any, sender: int, payload_bytes: int) -> str:
        """Check the sender, fields and payload size of a message, without using the server's current state."""
        if isinstance(message, VIEWS) and (why := self._problem_of_election(message, sender)):
            return why
        if isinstance(message, FROM_SERVERS) and sender not in self.servers:
            return f"process {sender} sent a message that only servers may send"
        if isinstance(message, FROM_WORKERS) and sender in self.servers:
            return f"server {sender} sent a message that only workers may send"
        if not 0 <= (shard := getattr(message, "shard", 0)) < len(self.layouts):
            return f"process {sender} referred to shard {shard}, but there are {len(self.layouts)} shards"
        if isinstance(message, VIEWS) and not message.view.is_valid_for(self.servers, len(self.layouts)):
            return f"process {sender} sent an invalid view"
        if isinstance(message, m.Push) and not 0 <= message.batch < self.total_steps:
            return f"worker {sender} pushed local batch {message.share} of batch {message.batch}, which does not exist"
        if payload_bytes != (expected := self.payload_bytes(message)):
            return f"process {sender} sent {payload_bytes} payload bytes instead of {expected}"
        if isinstance(message, m.State) and (
            expected > self.most_state_bytes or any(n < 0 for _, shape, _ in message.tensors for n in shape)
        ):
            return f"server {sender} announced a state with an invalid size of {expected} bytes"
        if isinstance(message, GRADIENTS):
            return self._problem_of_gradient(message, sender)
        if isinstance(message, m.PullRows):
            return self._problem_of_row_pull(message, sender)
        return ""

    def payload_bytes(self, message: m.Any) -> int:
        """Return the expected size of the message's payload."""
        if isinstance(message, m.PullRows):
            return message.count * INDEX_BYTES
        if isinstance(message, GRADIENTS):
            layout = self.layouts[message.shard]
            counts = message.rows if len(message.rows) == len(layout.tables) else [0] * len(layout.tables)
            encoded = self.pushes[message.shard] if self.pushes and isinstance(message, m.Push) else None
            nbytes = layout.nbytes if encoded is None else encoded.packed_bytes(message.batch)
            return nbytes + rows_bytes(layout.tables, counts)
        if isinstance(message, m.State):
            return sum(math.prod(shape) * dtype_named(name).itemsize for _, shape, name in message.tensors)
        if isinstance(message, m.TaskState):
            return min(message.nbytes, self.max_task_bytes)
        if isinstance(message, m.Ask) and message.part is not None:
            return self.metrics_bytes + min(max(0, message.collected_bytes), self.max_collected_bytes)
        return 0

    def problem_in_view(self, message: m.Any, sender: int, server: int, view: View) -> str:
        """Check that the sender and the receiving ``server`` have the roles in ``view`` that this message requires."""
        if isinstance(message, FROM_COORDINATOR) and sender != view.lead:
            return f"process {sender} sent a message that only the coordinator may send"
        if isinstance(message, SHARD_REQUESTS) and view.chains[message.shard][0] != server:
            return f"worker {sender} requested shard {message.shard}, which another server serves"
        if isinstance(message, m.ForwardUpdate) and server not in view.successors(message.shard, sender):
            return f"server {sender} forwarded shard {message.shard}, but does not precede this server in its chain"
        return ""

    def problem_of_push(self, push: m.Push, worker: int, read_versions: Mapping[int, int]) -> str:
        """Check the version, local batch index and weight of a push.

        ``read_versions`` maps each worker to the version of the shard that the worker last pulled.
        """
        version = read_versions.get(worker)
        if version != push.version:
            return f"worker {worker} pushed a gradient for version {push.version}, but read version {version}"
        if not 0 <= push.share < self.shares:
            return f"worker {worker} pushed local batch {push.share} of batch {push.batch}, which does not exist"
        if not (math.isfinite(push.weight) and push.weight >= 0):
            return f"worker {worker} pushed an invalid weight of {push.weight}"
        return ""

    def problem_of_done(self, message: m.Any, worker: int, newest: int) -> str:
        """Check a worker's report of a finished local batch. ``newest`` is the latest version."""
        if not isinstance(message, DONE_CARRIERS) or (done := message.done) is None:
            return ""
        if isinstance(message, m.Push) and (
            len(self.layouts) > 1 or (done.batch, done.share) != (message.batch, message.share)
        ):
            return (
                f"worker {worker} pushed local batch {message.share} of batch {message.batch} with a mismatched "
                "completion report"
            )
        if not (math.isfinite(done.loss) and 0 <= done.weight < math.inf and done.global_batch_size > 0):
            return (
                f"worker {worker} reported a loss of {done.loss} for {done.weight} of {done.global_batch_size} examples"
            )
        if not 0 <= done.version <= newest:
            return f"worker {worker} used version {done.version}, but the newest is {newest}"
        return ""

    def _problem_of_election(self, message: m.Any, sender: int) -> str:
        if isinstance(message, m.Grant):
            if sender >= self.servers.stop or (message.status is None) != (sender not in self.servers):
                return f"process {sender} sent a vote that does not match its role"
            if message.status and any(c.shard not in range(len(self.layouts)) for c in message.status.copies):
                return f"server {sender} reported a shard that does not exist"
        if isinstance(message, m.Install):
            chains = dict(enumerate(message.view.chains))
            if message.view.lead != sender or any(server not in chains.get(n, ()) for n, server in message.fresh):
                return f"server {sender} sent an invalid view"
        return ""

    def _problem_of_gradient(self, message: m.Push | m.ForwardUpdate, sender: int) -> str:
        layout = self.layouts[message.shard]
        sizes = [table.piece.size for table in layout.tables]
        if len(message.rows) != len(sizes) or any(not 0 <= k <= n for k, n in zip(message.rows, sizes, strict=True)):
            return f"process {sender} pushed the row counts {message.rows} for tables of sizes {sizes}"
        if not set(message.absent) <= set(range(len(layout.pieces))):
            return f"process {sender} marked pieces {message.absent} as absent, but there are {len(layout.pieces)}"
        return ""

    def _problem_of_row_pull(self, request: m.PullRows, worker: int) -> str:
        tables = self.layouts[request.shard].tables
        if not 0 <= request.table < len(tables):
            return f"worker {worker} requested table {request.table}, but there are {len(tables)} tables"
        piece = tables[request.table].piece
        if not 0 <= request.count <= piece.size:
            return f"worker {worker} requested {request.count} rows of {piece.name!r}, but this server has {piece.size}"
        return ""


def problem_of_model(worker: int, model: Description, own: Description) -> str:
    """Describe the first difference between a worker's model and the servers' model, or return "" if they match."""
    theirs, ours = ({name: f"{dtype}{list(shape)}" for name, shape, dtype in each} for each in (model, own))
    for name in [*ours, *theirs]:
        if ours.get(name) != theirs.get(name):
            return (
                f"Worker {worker} has a different model than the servers: {name!r} is {theirs.get(name, 'missing')} "
                f"on the worker and {ours.get(name, 'missing')} on the servers. Start all processes with the same "
                "task, options and version."
            )
    return ""
