"""Predicts the cost of other layouts with the same global batch, from the preflight of the run's own."""

from __future__ import annotations

import contextlib
import math
from functools import partial

from msgspec.structs import replace

from weft import cost
from weft.config import Config
from weft.driver.planning.memory import memory_of
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.errors import ConfigError
from weft.job.layouts import Layout, alternative_layouts, config_for
from weft.patterns.registry import pattern_of
from weft.plan import Alternative


def step_seconds(pattern: Pattern, facts: Facts, config: Config, transport: str) -> float:
    """Predict the seconds per step with the transport's default algorithms. The task must have been timed."""
    step = pattern.costs.step_time(facts, config, partial(cost.all_reduce_bytes, transport), transport)
    assert step is not None
    return step.whole_s


def alternatives(pattern: Pattern, facts: Facts, config: Config, transport: str) -> list[Alternative]:
    """Return the predictions for the layouts that the plan's advice considers."""
    result = []
    for layout in alternative_layouts(pattern, facts, config):
        with contextlib.suppress(ConfigError):  # no schedule may suit a shorter pipeline
            result.append(_predict(layout, pattern, facts, config, transport))
    return result


def _predict(layout: Layout, own: Pattern, facts: Facts, config: Config, transport: str) -> Alternative:
    own_batches = own.workload.num_local_batches(config.workers)
    config = config_for(layout, config)
    pattern = pattern_of(config)
    facts = pattern.costs.rescaled(facts, own_batches / pattern.workload.num_local_batches(layout.workers))
    if not pattern.capabilities.splits_model:  # the other layouts keep the run's placement and links
        facts = replace(facts, machines=facts.machines.for_fewer(layout.workers))
    machines = facts.machines

    if own.capabilities.splits_model:
        memory = pattern.costs.worker_memory(facts, layout.workers, transport)
    else:
        memory = memory_of(pattern, facts, config, transport)
    nbytes = sum(memory.values())
    options = [f"{name}={str(value).lower()}" for name, value in layout.options.items()]
    if own.capabilities.splits_model and layout.workers == 1:
        # One worker may hold the model if it divides its batch further.
        activations = memory["activations"]
        room = machines.room_for(1) - (nbytes - activations)
        if 0 < room < activations:
            parts = math.ceil(activations / room)
            options = [f"accumulate={parts}"]
            nbytes += activations // parts - activations
    return Alternative(
        pattern=pattern.name,
        workers=layout.workers,
        options=options,
        step_s=step_seconds(pattern, facts, config, transport),
        bytes_on_host=nbytes * machines.on_host(layout.workers),
    )
