"""Finds runs with fewer workers to compare with, for patterns in which every worker holds the full model."""

from __future__ import annotations

import contextlib
from functools import partial

from msgspec.structs import replace

from weft import cost
from weft.config import Config
from weft.driver.planning.memory import memory_of
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.errors import WeftError
from weft.job import validation
from weft.patterns.allreduce.pattern import AllReduce
from weft.plan import Alternative


def step_seconds(pattern: Pattern, facts: Facts, config: Config, transport: str) -> float:
    """Predict the seconds per step with the transport's default algorithms. The task must have been timed."""
    step = pattern.costs.step_time(facts, config, partial(cost.all_reduce_bytes, transport), transport)
    assert step is not None
    return step.whole_s


def alternatives(pattern: Pattern, facts: Facts, config: Config, transport: str) -> list[Alternative]:
    """Predict the step time of a single process, and of the same pattern with fewer workers on one host.

    The worker counts tried include one per core, and half, a quarter, ... of the requested count.
    """
    setups = [alternative(AllReduce(accumulate=pattern.step_options.accumulate), facts, config, 1, "shm")]
    most = min(config.workers - 1, facts.per_host or config.workers)
    counts = {int(facts.cores), most, *(config.workers >> k for k in range(config.workers.bit_length()))}
    for workers in sorted(n for n in counts if 1 < n <= min(most, facts.cores)):
        # options such as islands, graphs or spare workers may require more workers
        with contextlib.suppress(WeftError):
            fewer = replace(config, workers=workers)
            validation.check(fewer)
            pattern.check(facts, fewer)
            setups.append(alternative(pattern, facts, config, workers, transport))
    return setups


def alternative(pattern: Pattern, facts: Facts, config: Config, workers: int, transport: str) -> Alternative:
    activation_bytes = facts.activation_bytes * config.workers // workers
    if len(facts.hosts) > 1:
        facts = replace(facts, between_hosts=False, speed=None)
    loading_s = facts.loading_s * config.workers / workers
    facts = replace(facts, activation_bytes=activation_bytes, loading_s=loading_s, hosts=[list(range(workers))])
    config = replace(config, workers=workers)
    return Alternative(
        pattern=pattern.name,
        workers=workers,
        step_s=step_seconds(pattern, facts, config, transport),
        bytes_on_host=workers * sum(memory_of(pattern, facts, config, transport).values()),
    )
