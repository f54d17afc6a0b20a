"""Predicts the step time of patterns in which every worker computes with the full model.

The predictions are used only to suggest fewer workers, so they are deliberately optimistic about the requested worker
count. They assume that there are no stragglers, compression takes no time, an unmeasured network is as fast as
loopback, and communication overlaps with compute.
"""

from __future__ import annotations

import contextlib
from functools import partial

from msgspec.structs import replace

from weft import cost
from weft.config import Config
from weft.driver import validation
from weft.driver.planning.memory import memory_of
from weft.errors import WeftError
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.plan import Alternative

LOOP_S = 0.2e-3  # overhead of the training loop per step
EXCHANGE_S = 0.5e-3  # fixed CPU time per exchange, for packing, coordination and unpacking


def step_seconds(pattern: Pattern, facts: Facts, config: Config, transport: str) -> float:
    """Predict the seconds per step, assuming that the processes on a host share its cores evenly."""
    timed, workers = facts.step_cost, config.workers
    assert timed is not None
    here, pieces = facts.per_host or workers, getattr(getattr(pattern, "within", pattern), "accumulate", 1)
    own_s = LOOP_S + pieces * timed.fixed_s + timed.example_s * config.batch / workers
    is_shared = isinstance(pattern, AllReduce) and not pattern.why_not_shared(facts, workers, transport)
    own_s += timed.optimizer_s / (workers if is_shared or not pattern.capabilities.workers_run_optimizer else 1)
    if workers == 1:
        return own_s
    links = pattern.costs.traffic(facts, config, partial(cost.all_reduce_bytes, transport), transport)
    nbytes, exchanges = sum(link.bytes_per_step for link in links), pattern.costs.exchanges_per_step(facts, config)
    own_s += (
        exchanges * EXCHANGE_S * (1 if pattern.capabilities.workers_run_optimizer else 2)
        + nbytes / cost.ADD_BYTES_PER_S
    )
    busy_s = own_s * max(1.0, here / facts.cores)
    if transport in cost.SAME_MEMORY:
        return busy_s
    speed = facts.speed or cost.UNMEASURED
    return max(busy_s, nbytes / speed.bytes_per_s) + exchanges * speed.latency_s


def alternatives(pattern: Pattern, facts: Facts, config: Config, transport: str) -> list[Alternative]:
    """Predict the step time of a single process, and of the same pattern with fewer workers on one host.

    The worker counts tried include one per core, and half, a quarter, ... of the requested count.
    """
    pieces = getattr(getattr(pattern, "within", pattern), "accumulate", 1)
    found = [alternative(AllReduce(accumulate=pieces), facts, config, 1, "shm")]
    most = min(config.workers - 1, facts.per_host or config.workers)
    counts = {int(facts.cores), most, *(config.workers >> k for k in range(config.workers.bit_length()))}
    for workers in sorted(n for n in counts if 1 < n <= min(most, facts.cores)):
        # options such as islands, graphs or spare workers may require more workers
        with contextlib.suppress(WeftError):
            fewer = replace(config, workers=workers)
            validation.check(fewer)
            pattern.check(facts, fewer)
            found.append(alternative(pattern, facts, config, workers, transport))
    return found


def alternative(pattern: Pattern, facts: Facts, config: Config, workers: int, transport: str) -> Alternative:
    activation_bytes = facts.activation_bytes * config.workers // workers
    if len(facts.hosts) > 1:
        facts = replace(facts, between_hosts=False, speed=None)
    facts = replace(facts, activation_bytes=activation_bytes, hosts=[list(range(workers))])
    config = replace(config, workers=workers)
    return Alternative(
        pattern=pattern.name,
        workers=workers,
        step_s=step_seconds(pattern, facts, config, transport),
        bytes_on_host=workers * sum(memory_of(pattern, facts, config, transport).values()),
    )
