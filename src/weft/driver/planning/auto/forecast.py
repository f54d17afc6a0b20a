"""Predicts the time of a whole job in one layout: its start, steps, validations and saves."""

from __future__ import annotations

import math

from msgspec.structs import replace

from weft.clusters.base import all_reduce_bytes_fn
from weft.config import Config
from weft.driver.planning.auto.ranking import Forecast
from weft.driver.planning.choices import Choices
from weft.driver.planning.memory import memory_of
from weft.engine.facts import Facts
from weft.patterns.registry import pattern_of

FORWARD_SHARE = 1 / 3  # of a training step, in computing and in a split model's traffic
SPLIT_CHECK_STEPS = 2  # the time that a split model takes to start, beyond that of a whole one


def forecast_of(choices: Choices, done: int, tried_s: float = 0.0) -> Forecast:
    """Predict the rest of a job that has had its preflight, after ``done`` steps.

    Args:
        tried_s: The step time that a trial has measured, or 0.
    """
    resolved = choices.resolved
    config, facts, pattern = resolved.config, resolved.facts, resolved.pattern
    transport = choices.transport.name
    links = choices.transport.links(pattern, facts)
    step = pattern.costs.step_time(facts, config, all_reduce_bytes_fn(links), transport)
    assert step is not None
    step_s = tried_s or step.whole_s

    steps = choices.total_steps - done
    passes_s = step.seconds["computing"]
    if pattern.capabilities.splits_model:  # its validation communicates too
        passes_s = step.whole_s - step.seconds["optimizer"]
    return Forecast(
        step_s=step_s,
        job_s=job_seconds(facts, config, steps, step_s, passes_s),
        memory_bytes=sum(memory_of(pattern, facts, config, transport).values()),
        fits=choices.shortage is None,
        is_timed=bool(tried_s),
    )


def bound_of(config: Config, reference: Choices, done: int, preflight_s: float) -> Forecast:
    """Return lower bounds for the layout of ``config``, from the preflight of another layout."""
    facts = reference.resolved.facts
    if config.is_on_one_host:
        facts = replace(facts, machines=facts.machines.on_one_host(config.workers))
    step_s = perfect_step_s(reference, config.workers, facts)
    if facts.machines.link:
        nbytes = pattern_of(config).costs.least_network_bytes(facts, config.workers)
        sending_s = nbytes / facts.machines.link.bytes_per_s
        step_s = max(step_s + min(sending_s, facts.machines.socket_s(nbytes)), sending_s)

    steps = reference.total_steps - done
    return Forecast(step_s, preflight_s + job_seconds(facts, config, steps, step_s, step_s))


def perfect_step_s(reference: Choices, workers: int, facts: Facts) -> float:
    """Return the step time if ``workers`` on the hosts of ``facts`` divided one worker's step evenly among them."""
    resolved = reference.resolved
    local_batches = resolved.pattern.workload.num_local_batches(resolved.config.workers)
    alone = replace(facts, profile=facts.profile.scaled(local_batches))
    alone_s = alone.profile.step_s + alone.exposed_loading_s
    return alone_s / workers * facts.machines.slowdown(workers)


def job_seconds(facts: Facts, config: Config, steps: int, step_s: float, passes_s: float) -> float:
    """Return the time of ``steps`` steps with their validations and saves. The passes take ``passes_s`` of a step."""
    validations = math.ceil(steps / config.eval_every) if config.eval_every else 1
    seconds = steps * step_s + validations * facts.data.test_examples / config.batch * FORWARD_SHARE * passes_s
    if pattern_of(config).capabilities.splits_model:
        seconds += SPLIT_CHECK_STEPS * step_s + saves_s(facts, config, steps)
    return seconds


def saves_s(facts: Facts, config: Config, steps: int) -> float:
    """Return the time for which the saves of a split model wait for the parts of the other hosts."""
    if not (facts.machines.between_hosts and facts.machines.link):
        return 0.0
    count = math.ceil(steps / config.save_every) if config.save_every else 1
    remote_share = 1 - 1 / len(facts.machines.local_groups)
    return (
        count
        * remote_share
        * (facts.model.trainable_bytes + facts.optimizer.state_bytes)
        / facts.machines.link.bytes_per_s
    )
