"""The training loop that patterns share.

Each step computes the gradients of a local batch, calls ``Exchange.gradients``, steps the optimizer, calls
``Exchange.parameters``, and yields a SafePoint. The pattern supplies the replica and the Exchange.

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
from weft.machine.allocator import reuse_memory_between_steps
from weft.patterns.context import Context, SafePoint, StepReport
from weft.patterns.training.exchange import Exchange
from weft.patterns.training.optimizers.metric_schedule import step_on_scores
from weft.patterns.training.replica import (
    Replica,
)
from weft.patterns.training.traffic_meter import Meter

MEMORY_STEPS = 3  # steps over which peak memory is measured; optimizer state exists only from the second


def set_up(ctx: Context) -> tuple[Replica, Exchange]:
    """Create the replica and the exchange that the pattern specifies."""
    worker = importlib.import_module(ctx.pattern.worker)
    replica: Replica = worker.make_replica(ctx, ctx.pattern)
    exchange: Exchange = worker.make_exchange(replica, ctx.pattern)
    if ctx.resume is not None:
        exchange.load(ctx.resume)
    return replica, exchange


def train(ctx: Context) -> Iterator[SafePoint]:
    """Train on one worker. This is the entry point of the worker role."""
    yield from run(ctx, *set_up(ctx))


def run(ctx: Context, replica: Replica, exchange: Exchange) -> Iterator[SafePoint]:
    """Train from the replica's current step to the end, and yield a safe point after each update."""

    def parts() -> dict[str, Any]:
        exchange.flush()
        state = replica.state() | {"exchange": exchange.state()}
        own = {part_of(ctx.rank): exchange.own_state()} if ctx.rank in exchange.writers else {}
        return own | ({COMMON_PART: state | own.get(COMMON_PART, {})} if ctx.rank == 0 else {})

    def evaluate() -> dict[str, float]:
        exchange.flush()
        metrics = replica.evaluate()
        exchange.check_task("evaluate")
        return metrics

    at_safe_point = (parts, bool(exchange.writers), replica.meta, evaluate, partial(step_on_scores, replica.schedule))
    memory, watched = replica.memory, min(ctx.total_steps, replica.step + MEMORY_STEPS)
    # A split model has its own settings, and in-process workers share the allocator with the user's program.
    tunes_allocator = not ctx.pattern.capabilities.splits_model and ctx.config.cluster != "inprocess"
    with contextlib.closing(exchange):
        ended = replica.step == ctx.total_steps or bool(replica.why_ended)
        # The run may have resumed before this step's evaluation, pause or stop.
        if ended or ctx.scoreboard.is_due(replica.step) or 0 < ctx.pause_at == replica.step:
            yield SafePoint(replica.step, False, ended, StepReport(), *at_safe_point, why_ended=replica.why_ended)
        meter = Meter({WORLD: ctx.link, **ctx.groups}, replica.background_groups)
        while not ended:
            meter.begin()
            report, exchange.snapshot = StepReport(), False
            replica.report = report
            if memory is not None:
                memory.begin()
            update = exchange.gradients(replica.gradients())
            if ctx.watch is not None:
                ctx.watch(replica, exchange, update)
            replica.apply(update)
            del update  # free these gradients before the next step allocates its own
            exchange.parameters(replica.step)
            ended = replica.step == ctx.total_steps or bool(replica.why_ended)
            if ended or exchange.stop:
                exchange.flush()
            meter.end(report)
            if memory is not None:
                memory.end()
                if ended or exchange.stop or replica.step == watched:
                    report.memory = (memory.peak_bytes, memory.held_bytes)
                    memory = None
            if replica.step == watched and tunes_allocator:
                reuse_memory_between_steps(ctx.device.type, ctx.config.pattern)
            yield SafePoint(
                replica.step,
                exchange.stop,
                ended,
                report,
                *at_safe_point,
                snapshot=exchange.snapshot,
                why_ended=replica.why_ended,
            )
