"""The training loop that patterns share.

Each step computes the gradients of a local batch, calls ``Exchange.gradients``, steps the optimizer, calls
``Exchange.after_step``, and yields a SafePoint. The pattern supplies the replica and the Exchange.

This is a hot path, so avoid per-tensor objects and expensive checks here. bench/step.py measures its overhead.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from weft.comm.link import WORLD
from weft.config import COMMON_PART, part_of
from weft.engine.attributes.worker_attributes import DIFFERING
from weft.engine.checks.witness import recording_witness, verify_witness
from weft.engine.context import Context, SafePoint, StepReport
from weft.engine.optimizers.metric_schedule import step_on_scores
from weft.engine.step.exchange import Exchange
from weft.engine.step.memory_meter import MemoryMeter
from weft.engine.step.traffic_meter import Meter
from weft.engine.training.replica import Replica
from weft.errors import LostState
from weft.machine.out_of_memory import begin_phase, in_phase, is_out_of_memory
from weft.resilience.checkpoint.writer import SLICES, slices_in
from weft.utils.start_timeline import mark_start


@in_phase("state")
def set_up(ctx: Context) -> tuple[Replica, Exchange]:
    """Create the replica and the exchange with the pattern's ``worker`` module, and restore any saved state."""
    worker = importlib.import_module(ctx.pattern.worker)
    replica: Replica = worker.make_replica(ctx, ctx.pattern)
    resume = ctx.resume
    stored = resume if resume is not None and resume.is_stored else None  # a running peer's state is not verified
    if stored is not None and computes_witness(replica):
        mark_start("checking witness_loss")
        try:
            if verify_witness(replica, replica.data.feed, stored):
                replica.training_state.reload(stored)
        except LostState:
            replica.training_state.verify_model(stored)  # which may name the cause
            raise
        mark_start("first step")

    # Most exchanges load state of their own into the replica, but some take the momentum out of its optimizer.
    takes_momentum = ctx.pattern.resolver.needs_momentum
    if stored is not None and takes_momentum:
        replica.training_state.verify(stored)
    exchange: Exchange = worker.make_exchange(replica, ctx.pattern)
    if resume is not None:
        exchange.load(resume)
        if stored is not None and not takes_momentum:
            replica.training_state.verify(stored)
        resume.parts = {}  # free the checkpoint
    return replica, exchange


def computes_witness(replica: Replica) -> bool:
    """Return True if this rank computes the fingerprint that a resume compares. See engine/checks/witness.py."""
    return replica.computes_jointly or replica.ctx.rank == 0


def train(ctx: Context) -> Iterator[SafePoint]:
    """Train on one worker. This is the entry point of the worker role."""
    yield from run(ctx, *set_up(ctx))


def run(ctx: Context, replica: Replica, exchange: Exchange) -> Iterator[SafePoint]:
    """Train from the replica's current step to the end, and yield a safe point after each update."""
    safe_points = SafePoints(ctx, replica, exchange)
    memory = MemoryMeter(ctx, replica.memory, max_steps=ctx.total_steps - replica.step)
    first_step = replica.step + 1

    with (
        contextlib.closing(exchange),
        contextlib.closing(replica.data.feed.loaders),
        contextlib.closing(replica.hooks.lost_state),
    ):
        ended = has_ended(ctx, replica)
        if ended or safe_points.is_due_at_start():
            yield safe_points.make(StepReport(), ended)

        traffic = Meter({WORLD: ctx.link, **ctx.groups}, replica.background_groups)
        while not ended:
            traffic.begin()
            report = replica.begin_report()
            exchange.snapshot = exchange.switch = False
            exchange.before_step()
            memory.begin()

            if ctx.config.skip_bad_steps and replica.step + 1 in ctx.config.skipped_steps:
                replica.skip_step()
            else:
                train_step(ctx, replica, exchange, report)
            ended = has_ended(ctx, replica)
            if ended or exchange.stop:
                exchange.flush()
            exchange.compare_replicas(is_last=ended or exchange.stop)

            traffic.end(report)
            memory.end(report, may_be_last=ended or exchange.stop or exchange.switch)
            if replica.step == first_step and ctx.run_dir and not ended:
                replica.validation.check()

            # The runtime may evaluate, save or stop here. See ``drive`` in runtime/safe_points.py.
            yield safe_points.make(report, ended)


def train_step(ctx: Context, replica: Replica, exchange: Exchange, report: StepReport) -> None:
    """Update the parameters once."""
    # Run forward and backward on the local batch, and exchange the gradients.
    update = exchange.gradients(replica.gradients())
    if ctx.watch is not None:
        ctx.watch(replica, exchange, update)

    # Step the optimizer, and exchange the parameters.
    report.record_rates(replica.optimizer)
    try:
        replica.apply(update)
    except Exception as error:
        if is_out_of_memory(error):  # announcing the phase in advance would cost two messages per step
            begin_phase("state")
        raise
    del update  # free these gradients before anything else is allocated
    exchange.after_step(replica.step)
    replica.hooks.after_update()
    if replica.local_weight:  # otherwise, this worker may not have called the loss
        replica.attributes.verify_hooks()


def has_ended(ctx: Context, replica: Replica) -> bool:
    return replica.step == ctx.total_steps or bool(replica.why_ended)


class SafePoints:
    """Creates a worker's safe points, and provides the callbacks with which the runtime saves and evaluates there."""

    def __init__(self, ctx: Context, replica: Replica, exchange: Exchange) -> None:
        self.ctx = ctx
        self.replica = replica
        self.exchange = exchange
        self.step_schedule = partial(step_on_scores, replica.schedule)
        self.object_to_switch = partial(replica.switch_risks.objection, replica.hooks, replica.attributes)

    def is_due_at_start(self) -> bool:
        """Return True if the run has resumed at a step whose evaluation or pause may not have happened yet."""
        step = self.replica.step
        is_pause = step > 0 and step == self.ctx.pause_at
        return self.ctx.scoreboard.is_due(step) or is_pause

    def make(self, report: StepReport, ended: bool) -> SafePoint:
        replica = self.replica
        exchange = self.exchange

        def parts() -> dict[str, Any]:
            own, have_workers_attributes = self.checkpoint_parts()
            point.joint |= have_workers_attributes
            return own

        point = SafePoint(
            version=replica.step,
            stop=exchange.stop,
            snapshot=exchange.snapshot,
            switch=self.object_to_switch if exchange.switch else None,
            ended=ended,
            why_ended=replica.why_ended,
            report=report,
            parts=parts,
            joint=replica.saves_slices or bool(exchange.writers) or replica.hooks.saves_per_worker,
            meta=replica.meta,
            evaluate=self.evaluate,
            scored=self.step_schedule,
            witness=self.witness,
        )
        return point

    def checkpoint_parts(self) -> tuple[dict[str, Any], bool]:
        """Return this rank's parts of a checkpoint, and whether the ranks differ in their attributes.

        All ranks must call this together.
        """
        replica = self.replica
        exchange = self.exchange
        exchange.flush()
        if exchange.finite_check is not None:
            exchange.finite_check.verify()

        common = replica.state() | {"exchange": exchange.state()}
        parts: dict[str, Any] = {SLICES: slices_in(common)} if replica.saves_slices else {}
        for name, part in (*replica.hooks.parts(common).items(), *replica.attributes.parts(common).items()):
            parts[name] = parts.get(name, {}) | part
        if self.ctx.rank in exchange.writers:
            parts[part_of(self.ctx.rank)] = exchange.own_state()
        if replica.saves_common_state:
            parts[COMMON_PART] = common | parts.get(COMMON_PART, {})
        return parts, bool(common.get(DIFFERING))

    def evaluate(self) -> dict[str, float]:
        self.exchange.flush()
        metrics = self.replica.validation.run()
        self.exchange.check_task("evaluate")
        return metrics

    def witness(self) -> contextlib.AbstractContextManager[None]:
        if not computes_witness(self.replica):
            return contextlib.nullcontext()
        return recording_witness(self.replica, self.replica.data.feed)
