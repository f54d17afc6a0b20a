"""The parameter server pattern (Li et al. 2014).

Each server holds and updates one shard of the parameters. Workers pull the parameters and push gradients.

``staleness`` bounds how far a worker may run ahead. With 0, training is synchronous and matches a single process. With
s, a gradient may be computed on parameters that lack the last s updates (stale synchronous parallel, Ho et al. 2013).
"none" removes the bound. ``backup_workers`` closes a global batch without its slowest local batches (Chen et al. 2016).

Stale gradients can be scaled down by their staleness (``rate``) or delay-compensated (``dc``, Zheng et al. 2017). By
default, the correction is chosen to suit the task's optimizer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.codecs.spec import NONE
from weft.comm.link import WORLD
from weft.cost import AUTO
from weft.engine.aspects import Capabilities, CostModel, OptionResolver, Recovery, Workload
from weft.engine.facts import Facts, ModelFacts, SideEffects
from weft.engine.option_checks import (
    OTHER_WRITES,
    USE_SCHEDULE,
    WRITE_IN_PLACE,
    check_accumulate,
    check_autocast,
    why_codec_not_equivalent,
)
from weft.engine.pattern import CommGroup, Role
from weft.engine.report_sections import Section
from weft.errors import ConfigError, Incompatible
from weft.internals.feature import Feature
from weft.internals.training import REMOTE_TABLES
from weft.patterns.parameter_server import sharding
from weft.patterns.parameter_server.facts import TableFacts
from weft.patterns.parameter_server.report import staleness_sections
from weft.patterns.parameter_server.settings import ParameterServerOptions
from weft.patterns.parameter_server.sharding import Piece, Size
from weft.plan import LinkPlan
from weft.utils.arithmetic import ceil_div
from weft.utils.name_lists import counted

if TYPE_CHECKING:
    from weft.config import Config
    from weft.events import Event

SERVER = "server"
TRANSPORTS = ("shm", "tcp", "inproc")
#: Settings of `correction=auto`. See docs/parameter_server.md for the effect of each.
#: That page's stability limits are the learning rates at which the largest root of the update's recurrence leaves the
#: unit circle.
SYNC_FRACTION = 1 / 3  # the initial fraction of the run that is synchronous, while the learning rate is high
PATIENCE = 1.0
AHEAD = 0.75
MAX_SHM_PUSHES = 8  # the most pending pushes per worker in shared memory; further ones use sockets
SHM_ROW_BYTES = 256 << 20  # per process, of which only the used pages take memory; further rows use sockets
#: A push has room for rows of at least 1/ROW_ROOM of its dense size, because more room takes another dense copy.
ROW_ROOM = 8
MAX_ADVISED_SERVERS = 10_000
ROWWISE = ("SparseAdam",)  # optimizers that are elementwise on sparse gradients, in addition to ELEMENTWISE

#: The end of the error message for a task that modifies parameters (see ``changed_parameters``).
LOST_CHANGE = (
    "but the servers hold the parameters and would not see the change. Make the change in the step() of a custom "
    f"optimizer, or keep running averages in buffers (register_buffer). {OTHER_WRITES}"
)


@dataclass(frozen=True)
class ParameterServer(ParameterServerOptions):
    """Parameter server training: servers hold and update the parameters, and workers compute the gradients.

    Args:
        servers: The number of server processes, which hold equal shards of the parameters.
        staleness: The number of batches that a worker may run ahead. 0 is synchronous, and "none" is unbounded.
        start: The number of initial batches that are synchronous regardless of ``staleness``.
        patience: How long a worker waits before it runs ahead, as a multiple of the median local batch time.
        replicas: The number of servers that hold each shard. With 2 or more, a server can fail without data loss.
        detect_s: The seconds without a heartbeat after which a replicated server counts as failed.
        num_shares: The number of local batches per global batch. 0 uses one per worker.
        backup_workers: The number of slowest local batches that are dropped from each global batch.
        correction: The correction for stale gradients: "auto", "none", "rate" or "dc".
        dc_lambda: The strength of the delay compensation, for ``correction="dc"``.
        ahead: The number of updates by which the parameters are extrapolated for workers, or 0 to disable that.
        clip_norm: The maximum L2 norm of the aggregated gradient, or None to disable clipping.
        compress: The codec for pushed gradients.
        compress_values: The codec for pulled parameters: "none" or "bf16".
        accumulate: The number of micro-batches per local batch.
        autocast: "bf16" for mixed precision, or "none".
        recompute: Whether to apply activation checkpointing to each block, which uses less memory and more time.

    Raises:
        ConfigError: If an option is invalid or conflicts with another one.

    Example:
        >>> weft.run("digits", weft.ParameterServer(servers=2, staleness=4), workers=3)
    """

    name: ClassVar[str] = "ps"
    tier: ClassVar[Literal["beta"]] = "beta"
    preflight: ClassVar[str] = "weft.patterns.parameter_server.tables.preflight"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="messages", is_elastic=True, sends_from_host=True, workers_run_optimizer=False
    )
    summary: ClassVar[str] = (
        "parameter server: servers hold and update the parameters; for many, uneven or changing workers"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "sharded across the servers",
        "who talks to whom": "workers with servers",
        "when": "after each local batch; `staleness` limits how far a worker runs ahead",
        "what travels": "gradients to the servers, parameters to the workers",
        "how combined": "mean weighted by examples, then a step of the task's optimizer on the servers",
    }

    def roles(self, workers: int) -> tuple[Role, ...]:
        return (
            Role(
                "worker",
                workers,
                "weft.patterns.parameter_server.worker:work",
                "pulls the parameters and computes gradients on local batches",
                tolerated=True,
            ),
            Role(
                SERVER,
                self.servers,
                "weft.patterns.parameter_server.server_role:serve",
                "holds and updates a shard of the parameters; one server also coordinates the workers",
                tolerated=self.replicas > 1,
                auto_restart=True,
                replicas=self.replicas,
                uses_gpu=False,
            ),
        )

    def torch_features(self, workers: int) -> list[Feature]:
        return [*super().torch_features(workers), REMOTE_TABLES]

    def leader(self, workers: int) -> int:
        return workers

    def check(self, facts: Facts, config: Config) -> None:
        check_autocast(self.autocast, config.dtype)
        self.pieces(facts)
        shares = self.workload.num_local_batches(config.workers)
        if self.backup_workers >= shares:
            raise ConfigError(
                f"backup_workers={self.backup_workers} would drop every local batch, because each step has only "
                f"{shares}. Use at most {shares - 1}."
            )
        check_accumulate(self.accumulate, config.batch, shares)
        sparse = [p.name for p in facts.model.params if p.sparse]
        for asked, option in ((self.correction == "dc", "correction=dc"), (self.predicts, f"ahead={self.ahead}")):
            if asked and sparse:
                raise Incompatible(
                    f"{option} needs earlier values of every parameter, but the servers do not keep them for sparse "
                    f"parameters ({', '.join(sparse)}). Use correction=rate instead."
                )
        for asked, what, remedy in (
            (config.link not in (AUTO, *TRANSPORTS), f"link {config.link!r}", "Use --link tcp"),
            (config.collective != AUTO, f"collective {config.collective!r}", "Remove --collective"),
            (config.trace, "--trace", "Remove the option"),
            (bool(config.check_equivalence), "--check-equivalence", "Compare two runs with weft diff instead"),
        ):
            if asked:
                raise Incompatible(f"Pattern 'ps' does not support {what}. {remedy}.")
        for asked, why in (
            (bool(sparse), "workers do not hold the sparse parameters"),
            (config.max_workers > 0, "a worker that joins has missed the earlier updates"),
            (facts.data.sampling is not None, "the server's copy of train_sampler would not see its changes"),
        ):
            if asked and "after_update" in facts.task.hooks:
                raise Incompatible(
                    f"Pattern 'ps' cannot call after_update in this run, because {why}. Compute schedules from "
                    "self.progress, or use --pattern allreduce."
                )
        self._check_side_effects(facts.side_effects)
        self._check_faults(config)

    def _check_side_effects(self, side_effects: SideEffects) -> None:
        """Reject a task whose changes to the parameters or the optimizer would not reach the servers."""
        if side_effects.moves_parameter:
            raise Incompatible(
                f"{side_effects.moves_parameter}, but the server keeps using the parameter's original storage: "
                f"{WRITE_IN_PLACE}"
            )
        if side_effects.sets_optimizer_option:
            raise Incompatible(
                f"{side_effects.sets_optimizer_option}, but the optimizer runs on the servers: {USE_SCHEDULE}"
            )
        if side_effects.changes_parameter:
            raise Incompatible(f"{side_effects.changes_parameter}, {LOST_CHANGE}")

    def _check_faults(self, config: Config) -> None:
        wrong = [f["kind"] for f in config.faults if f["kind"] in ("corrupt", "skip")]
        if wrong:
            raise Incompatible(
                f"Fault {wrong[0]!r} applies to collectives, which pattern 'ps' does not use. Use kill, freeze, delay "
                "or drop."
            )
        if config.link != "tcp" and any(f["kind"] == "throttle" for f in config.faults):
            raise Incompatible(
                f"Fault 'throttle' slows down only sockets, but --link {config.link} may send large tensors through "
                "shared memory instead. Use --link tcp."
            )

    def sizes(self, model: ModelFacts) -> dict[str, Size]:
        """Return the size of each trainable parameter, in rows if it is sparse and in elements otherwise."""
        return {
            p.name: Size(num := p.shape[0] if p.sparse else math.prod(p.shape), p.nbytes // num if num else 1)
            for p in model.params
            if p.trainable
        }

    def borrows(self, facts: Facts) -> bool:
        """Return True if workers on a server's host may use the parameters directly from its shared memory."""
        return facts.machines.device == "cpu" and not (self.runs_ahead or facts.side_effects.writes_parameter)

    def borrowed_bytes(self, facts: Facts) -> int:
        """Return the size in bytes of the parameters that a worker reads from shared memory without copying them.

        Parameters that are split across servers do not count, because the worker assembles them in its own memory.
        """
        if not self.borrows(facts):
            return 0
        sizes = self.sizes(facts.model)
        sparse = {p.name for p in facts.model.params if p.sparse}
        held = (piece for pieces in self.pieces(facts) for piece in pieces if piece.name not in sparse)
        return sum(sizes[p.name].nbytes for p in held if p.size == sizes[p.name].numel)

    def cuts(self, facts: Facts) -> bool:
        """Return True if a parameter may be split across servers."""
        return (
            facts.optimizer.is_elementwise or facts.optimizer.name in ROWWISE or bool(facts.model.build.sliced_tables)
        )

    def pieces(self, facts: Facts) -> list[list[Piece]]:
        """Return the parameter slices that each server holds.

        Raise ConfigError if there are too many servers for the model.
        """
        sizes = self.sizes(facts.model)
        if not self.cuts(facts):
            return sharding.whole(sizes, self.servers)
        return sharding.cut(sizes, self.servers, TableFacts.of(facts).spread_tables)

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        return [
            CommGroup(WORLD, tuple(range(workers + self.servers)), self.heap_bytes(facts, workers), uses_endpoint=True)
        ]

    def heap_bytes(self, facts: Facts, workers: int) -> int:
        """Return the size of each process's send buffer, in bytes.

        The buffer must fit either a worker's pending gradients or all the parameter versions that a server is sending.
        The rows of sparse tables come on top, and their number is not known in advance.
        """
        dense = dense_bytes(facts.model)
        versions = 2 + workers + (3 if self.predicts else 0)
        rows = SHM_ROW_BYTES + self.push_slots * dense // ROW_ROOM if any(p.sparse for p in facts.model.params) else 0
        return max(self.push_slots * dense, versions * ceil_div(dense, self.servers)) + rows

    @property
    def push_slots(self) -> int:
        """The number of gradient buffers per worker: one to write to, plus those that servers may still be reading."""
        return 2 + (MAX_SHM_PUSHES if self.bound is None else min(self.bound, MAX_SHM_PUSHES))

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        if self.runs_ahead:
            return f"staleness={self.staleness} applies stale gradients"
        if self.compress_values != NONE:
            return f"compress_values={self.compress_values} computes gradients with rounded parameters"
        return why_codec_not_equivalent(self.compress)

    def notes(self, facts: Facts, config: Config) -> list[str]:
        result = []
        if facts.machines.device != "cpu":
            result.append(
                "Workers compute gradients on GPUs. Servers hold the parameters and run the optimizer on CPUs."
            )
        result += facts.batch_norm_notes(config.workers)
        if facts.model.running:
            result.append("Running buffers are averaged by the first server, weighted by examples.")
        if sparse := [p.name for p in facts.model.params if p.sparse]:
            result.append(f"Sparse gradients ({', '.join(sparse)}): workers pull and push only the rows that they use.")
        for name, line in TableFacts.of(facts).read_tables.items():
            result.append(f"{line or 'The task'} reads all of {name}, so a worker then pulls the whole table.")
        if why := facts.model.build.why_not_deferred:
            result.append(f"Each process first builds the whole tables ({why}).")
        if why := TableFacts.of(facts).why_not_sliced:
            result.append(f"Each process builds the whole tables, and servers keep them for saving ({why}).")
        if not self.cuts(facts) and self.servers > 1:
            result.append(
                f"{facts.optimizer.name} is not known to be elementwise, so no parameter is split across servers. If "
                "it combines several parameters, use servers=1."
            )
        return result

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        return staleness_sections(self.staleness, events)

    @property
    def costs(self) -> ParameterServerCosts:
        return ParameterServerCosts(self)

    @property
    def workload(self) -> ParameterServerWorkload:
        return ParameterServerWorkload(self)

    @property
    def recovery(self) -> ParameterServerRecovery:
        return ParameterServerRecovery(self)

    @property
    def resolver(self) -> ParameterServerResolver:
        return ParameterServerResolver(self)


class ParameterServerCosts(CostModel[ParameterServer]):
    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        pattern = self.pattern
        up = sum(facts.model.gradient_bytes.values())
        running = facts.model.running_bytes
        kinds = [f"gradients ({dtype})" for dtype in facts.model.gradient_bytes]
        if running:
            kinds.append("running buffers")
        if any(p.sparse for p in facts.model.params):
            kinds.append("used rows of sparse parameters (not counted)")
        what = ", ".join(kinds)
        if pattern.compress != NONE:
            what += f", with large tensors compressed by {pattern.compress} (savings not counted)"
        members = f"each of {config.workers} workers with {counted(pattern.servers, 'server')}"
        return [
            LinkPlan(
                members=members,
                transport=transport,
                bytes_per_step=up + running,
                what=(
                    f"{what}; the parameters are sent back{' at half size' if pattern.compress_values != NONE else ''}"
                ),
            )
        ]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        dense = (
            dense_bytes(facts.model) if facts.machines.device == "cpu" else 0
        )  # the transfer buffers take no GPU memory
        lent = transport == "shm"
        is_read_in_place = lent and pattern.compress_values == NONE
        comes_apart = pattern.servers > 1 and not is_read_in_place  # shards are then assembled in the model's memory
        slots = pattern.push_slots if lent and pattern.compress == NONE else 1
        with_server = pattern.borrowed_bytes(facts) if is_read_in_place else 0
        tables = {p.name: p.nbytes for p in facts.model.params if p.sparse}  # the rows in use count as activations
        remote = sum(nbytes for name, nbytes in tables.items() if name not in TableFacts.of(facts).read_tables)
        return {
            "parameters": facts.model.param_bytes - remote + dense * comes_apart - with_server,
            "gradients": facts.model.trainable_bytes - sum(tables.values()) + dense,  # autograd's and the send buffer
            "pushed": (slots - 1) * dense,  # pending pushes that servers read in place
            "activations": facts.profile.peak_activation_bytes // pattern.accumulate,
            "buffers": facts.model.buffer_bytes,
        }

    def process_memory(self, role: str, member: int, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        if role != SERVER:
            return self.worker_memory(facts, workers, transport)
        model_bytes = facts.model.param_bytes - facts.model.sliced_bytes
        trained = facts.model.trainable_bytes - facts.model.sliced_bytes
        part = trained // pattern.servers
        optimizer = facts.optimizer.state_bytes * trained // max(1, facts.model.trainable_bytes)
        # The number of versions still in use by workers, and of gradients that wait for their batch.
        late = 0 if pattern.staleness == 0 else workers
        # Uncompressed pushes over shared memory stay in the workers' buffers.
        came = 0 if transport == "shm" and pattern.compress == NONE else workers + late
        other = (trained + optimizer) * (pattern.servers - pattern.replicas) // pattern.servers
        # The replicas, the versions being read, and the history for extrapolation.
        kept = pattern.replicas + pattern.runs_ahead + late + (3 if pattern.predicts else 0)
        result = {
            "parameters": model_bytes + kept * part,  # the full model is needed for sharding and saving
            "gradients": (2 * pattern.replicas - 1) * part,  # aggregated and forwarded gradients
            "pushed": came * part,
            "optimizer": pattern.replicas * facts.optimizer.state_bytes // pattern.servers,
        }
        if facts.model.sliced_bytes:
            result["parameters"] += pattern.replicas * facts.model.sliced_bytes // pattern.servers
            if 1 < pattern.replicas < pattern.servers:  # it may take over a shard of a failed server
                result["failover"] = (facts.model.sliced_bytes + facts.optimizer.state_bytes) // pattern.servers
        if member == pattern.leader(workers) and pattern.servers > 1:
            result["saving"] = other + max(other and (trained + optimizer) // pattern.servers, optimizer)
        return result

    def servers_needed(self, facts: Facts, workers: int, transport: str, room: int) -> int:
        for servers in range(self.pattern.replicas, MAX_ADVISED_SERVERS):
            costs = replace(self.pattern, servers=servers).costs
            if sum(costs.process_memory(SERVER, workers, facts, workers, transport).values()) <= room:
                return servers
        return 0


class ParameterServerWorkload(Workload[ParameterServer]):
    def num_local_batches(self, workers: int) -> int:
        return self.pattern.num_shares or workers

    def divides_optimizer(self, workers: int) -> bool:
        return self.pattern.servers > 1

    @property
    def trains_one_model(self) -> bool:
        return not self.pattern.runs_ahead

    def whole_batch_flags(self, workers: int) -> list[str]:
        flags = super().whole_batch_flags(workers)
        if self.pattern.num_shares > 1:  # an elastic run sets it to max_workers
            flags.append("-o num_shares=1")
        return flags


class ParameterServerRecovery(Recovery[ParameterServer]):
    absorbed_faults = ("hang",)
    takes_snapshots = True

    @property
    def is_reproducible(self) -> bool:
        return not self.pattern.runs_ahead

    replays_bad_steps = is_reproducible

    def needs_every_worker(self, facts: Facts, config: Config) -> bool:
        """A loss that counts its calls must get one per step on each worker, as long as the run can restart."""
        may_restart = bool(config.restarts) or (config.restarts is None and not config.faults)
        is_fixed = self.is_reproducible and not config.max_workers and config.cluster != "inprocess"
        return facts.findings.has_stateful_loss and may_restart and is_fixed

    def num_writers(self, facts: Facts) -> int:
        return self.pattern.servers if facts.model.build.sliced_tables else 1

    def elastic_options(self, workers: int) -> dict[str, Any]:
        return {"num_shares": workers}


class ParameterServerResolver(OptionResolver[ParameterServer]):
    def resolved(self, facts: Facts, config: Config) -> ParameterServer:
        pattern = self.pattern
        if pattern.correction != AUTO:
            return pattern
        if pattern.staleness == 0 or pattern.start or pattern.patience or pattern.ahead:
            return replace(pattern, correction="none")
        keeps_earlier_values = not any(p.sparse for p in facts.model.params)  # `dc` and `ahead` need them
        if keeps_earlier_values and not facts.optimizer.has_momentum:
            return replace(pattern, correction="dc", patience=PATIENCE)
        start = int(SYNC_FRACTION * pattern.workload.total_updates(facts, config))
        ahead = AHEAD if keeps_earlier_values else 0.0
        return replace(pattern, correction="rate", start=start, patience=PATIENCE, ahead=ahead)

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        pattern = self.pattern
        if pattern.staleness == 0 or config.pattern_options.get("correction", AUTO) != AUTO:
            return {}
        if pattern.correction == "none":
            return {"correction": "none (auto: start, patience or ahead is set)"}
        options = [f"{name}={value:g}" for name in ("start", "patience", "ahead") if (value := getattr(pattern, name))]
        why = f"{facts.optimizer.name} {'has' if facts.optimizer.has_momentum else 'has no'} momentum"
        if any(p.sparse for p in facts.model.params):
            why += ", and earlier values of sparse parameters are not kept"
        return {"correction": f"{', '.join([pattern.correction, *options])} (auto: {why})"}


def dense_bytes(model: ModelFacts) -> int:
    """Return the bytes of the dense parameters and running buffers, which are sent in full in both directions."""
    return sum(p.nbytes for p in model.params if p.trainable and not p.sparse) + model.running_bytes
