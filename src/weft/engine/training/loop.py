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
from weft.engine.checks.finite_values import FiniteCheck
from weft.engine.checks.witness import recording_witness, verify_witness
from weft.engine.context import Context, SafePoint, StepReport
from weft.engine.optimizers.metric_schedule import step_on_scores
from weft.engine.step.exchange import Exchange
from weft.engine.step.traffic_meter import Meter
from weft.engine.training.replica import Replica
from weft.machine.allocator import reuse_memory_between_steps
from weft.resilience.checkpoint.writer import SLICES, slices_in

MEMORY_STEPS = 3  # steps over which peak memory is measured; optimizer state exists only from the second


def set_up(ctx: Context) -> tuple[Replica, Exchange]:
    """Create the replica and the exchange that the pattern specifies."""
    worker = importlib.import_module(ctx.pattern.worker)
    replica: Replica = worker.make_replica(ctx, ctx.pattern)
    resume = ctx.resume
    stored = resume if resume is not None and resume.is_stored else None  # a running peer's state is not verified
    if stored is not None and computes_witness(replica):
        if verify_witness(replica, replica.data.feed, stored):
            replica.training_state.reload(stored)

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
    return replica.computes_jointly or replica.ctx.rank == 0


def train(ctx: Context) -> Iterator[SafePoint]:
    """Train on one worker. This is the entry point of the worker role."""
    yield from run(ctx, *set_up(ctx))


def run(ctx: Context, replica: Replica, exchange: Exchange) -> Iterator[SafePoint]:
    """Train from the replica's current step to the end, and yield a safe point after each update."""

    def checkpoint_parts() -> dict[str, Any]:
        exchange.flush()
        if exchange.finite_check is not None:
            exchange.finite_check.verify()
        common = replica.state() | {"exchange": exchange.state()}
        result: dict[str, Any] = {SLICES: slices_in(common)} if replica.saves_slices else {}
        result |= replica.hooks.parts(common)
        if ctx.rank in exchange.writers:
            result[part_of(ctx.rank)] = exchange.own_state()
        if replica.saves_common_state:
            result[COMMON_PART] = common | result.get(COMMON_PART, {})
        return result

    def evaluate() -> dict[str, float]:
        exchange.flush()
        metrics = replica.validation.run()
        exchange.check_task("evaluate")
        return metrics

    def witness() -> contextlib.AbstractContextManager[None]:
        if not computes_witness(replica):
            return contextlib.nullcontext()
        return recording_witness(replica, replica.data.feed)

    def has_ended() -> bool:
        return replica.step == ctx.total_steps or bool(replica.why_ended)

    def safe_point(report: StepReport) -> SafePoint:
        return SafePoint(
            version=replica.step,
            stop=exchange.stop,
            snapshot=exchange.snapshot,
            ended=ended,
            why_ended=replica.why_ended,
            report=report,
            parts=checkpoint_parts,
            joint=replica.saves_slices or bool(exchange.writers) or replica.hooks.saves_per_worker,
            meta=replica.meta,
            evaluate=evaluate,
            scored=step_schedule,
            witness=witness,
        )

    if ctx.pattern.recovery.replays_bad_steps and ctx.watch is None:  # a watcher reports bad gradients itself
        exchange.finite_check = FiniteCheck(replica)
    step_schedule = partial(step_on_scores, replica.schedule)
    first_step = replica.step + 1
    memory = replica.memory
    last_memory_step = min(ctx.total_steps, replica.step + MEMORY_STEPS)
    # A split model has its own settings, and in-process workers share the allocator with the user's program.
    tunes_allocator = not ctx.pattern.capabilities.splits_model and ctx.config.cluster != "inprocess"
    with contextlib.closing(exchange), contextlib.closing(replica.data.feed.loaders):
        ended = has_ended()
        # The run may have resumed before this step's evaluation, pause or stop.
        if ended or ctx.scoreboard.is_due(replica.step) or 0 < ctx.pause_at == replica.step:
            yield safe_point(StepReport())
        meter = Meter({WORLD: ctx.link, **ctx.groups}, replica.background_groups)
        while not ended:
            meter.begin()
            report = replica.begin_report()
            exchange.snapshot = False
            exchange.before_step()
            if memory is not None:
                memory.begin()

            if ctx.config.skip_bad_steps and replica.step + 1 in ctx.config.skipped_steps:
                replica.skip_step()
            else:
                # Run forward and backward on the local batch, and exchange the gradients.
                update = exchange.gradients(replica.gradients())
                if ctx.watch is not None:
                    ctx.watch(replica, exchange, update)

                # Step the optimizer, and exchange the parameters.
                report.record_rates(replica.optimizer)
                replica.apply(update)
                del update  # free these gradients before the next step allocates its own
                exchange.after_step(replica.step)
                replica.hooks.after_update()
            ended = has_ended()
            if ended or exchange.stop:
                exchange.flush()

            # Record traffic, and peak memory during the first steps.
            meter.end(report)
            if memory is not None:
                memory.end()
                if ended or exchange.stop or replica.step == last_memory_step:
                    report.memory = (memory.peak_bytes, memory.held_bytes)
                    memory = None
            if replica.step == last_memory_step and tunes_allocator:
                reuse_memory_between_steps(ctx.device.type, ctx.config.pattern)

            if replica.step == first_step and ctx.run_dir and not ended:
                replica.validation.check()

            # The runtime may evaluate, save or stop here.
            yield safe_point(report)
