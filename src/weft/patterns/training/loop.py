"""The one training loop of every pattern whose workers each hold a whole replica of the model.

draw a share of the global batch -> gradients -> Exchange.gradients -> optimizer -> Exchange.parameters -> safe point.
Patterns differ only in their Exchange. What the loop itself costs is some 30 us a step (bench/step.py holds it to that), so
here plain code beats pretty code: no object per tensor that need not be, checks that pass by one test.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from weft.comm.link import WORLD
from weft.config import FIRST_PART, part_of
from weft.patterns.context import Context, SafePoint, StepReport
from weft.patterns.training.exchange import Exchange
from weft.patterns.training.optimizers.metric_schedule import follow_scores
from weft.patterns.training.replica import (
    Replica,
)
from weft.patterns.training.traffic_meter import Meter

WATCHED_STEPS = 3  # whose peak of memory is told: the first makes the optimizer's state, the second meets it


def set_up(ctx: Context) -> tuple[Replica, Exchange]:
    """A worker's model, and when and what it exchanges, as its pattern has them."""
    worker = importlib.import_module(ctx.pattern.worker)
    replica: Replica = worker.make_replica(ctx, ctx.pattern)
    exchange: Exchange = worker.make_exchange(replica, ctx.pattern)
    if ctx.resume is not None:
        exchange.load(ctx.resume)
    return replica, exchange


def train(ctx: Context) -> Iterator[SafePoint]:
    """The role of a worker that trains a model."""
    yield from run(ctx, *set_up(ctx))


def run(ctx: Context, replica: Replica, exchange: Exchange) -> Iterator[SafePoint]:
    """From where the replica stands to the end of training."""

    def parts() -> dict[str, Any]:
        exchange.flush()
        state = replica.state() | {"exchange": exchange.state()}
        own = {part_of(ctx.rank): exchange.own_state()} if ctx.rank in exchange.writers else {}
        return own | ({FIRST_PART: state | own.get(FIRST_PART, {})} if ctx.rank == 0 else {})

    def evaluate() -> dict[str, float]:
        exchange.flush()
        metrics = replica.evaluate()
        exchange.check_task("evaluate")
        return metrics

    at_safe_point = (parts, bool(exchange.writers), replica.meta, evaluate, partial(follow_scores, replica.schedule))
    memory, watched = replica.memory, min(ctx.total_steps, replica.step + WATCHED_STEPS)
    with contextlib.closing(exchange):
        ended = replica.step == ctx.total_steps
        if ended or ctx.scoreboard.is_due(replica.step):  # it broke off after this update, before what follows from it
            yield SafePoint(replica.step, False, ended, StepReport(), *at_safe_point)
        meter = Meter({WORLD: ctx.link, **ctx.groups}, replica.carried_aside)
        while replica.step < ctx.total_steps:
            meter.begin()
            report = replica.report = StepReport()
            if memory is not None:
                memory.begin()
            update = exchange.gradients(replica.gradients())
            if ctx.watch is not None:
                ctx.watch(replica, exchange, update)
            replica.apply(update)
            del update  # or its gradients would live beside the next step's
            exchange.parameters(replica.step)
            ended = replica.step == ctx.total_steps
            if ended or exchange.stop:
                exchange.flush()
            meter.end(report)
            if memory is not None:
                memory.end()
                if ended or exchange.stop or replica.step == watched:
                    report.memory = (memory.peak_bytes, memory.held_bytes)
                    memory = None
            yield SafePoint(replica.step, exchange.stop, ended, report, *at_safe_point)
