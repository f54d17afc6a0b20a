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
from weft.job.layouts import Layout, ranks_in
from weft.patterns.registry import pattern_of
from weft.plan import StepPlan

FORWARD_SHARE = 1 / 3  # of a training step, in computing and in a split model's traffic
SPLIT_CHECK_STEPS = 2  # the time that a split model takes to start, beyond that of a whole one


def step_of(choices: Choices) -> StepPlan:
    resolved = choices.resolved
    links = choices.transport.links(resolved.pattern, resolved.facts)
    costs = resolved.pattern.costs
    step = costs.step_time(resolved.facts, resolved.config, all_reduce_bytes_fn(links), choices.transport.name)
    assert step is not None
    return step


def forecast_of(choices: Choices, done: int) -> Forecast:
    """Predict the rest of a job that has had its preflight, after ``done`` steps."""
    resolved = choices.resolved
    config, facts, pattern = resolved.config, resolved.facts, resolved.pattern
    step = step_of(choices)

    steps = choices.total_steps - done
    passes_s = step.seconds["computing"]
    if pattern.capabilities.splits_model:  # its validation communicates too
        passes_s = step.whole_s - step.seconds["optimizer"]
    return Forecast(
        step_s=step.whole_s,
        job_s=job_seconds(facts, config, steps, step.whole_s, passes_s),
        memory_bytes=sum(memory_of(pattern, facts, config, choices.transport.name).values()),
        fits=choices.shortage is None,
    )


def bound_of(layout: Layout, config: Config, reference: Choices, done: int) -> Forecast:
    """Return lower bounds for ``layout``, which has ``config``, from the preflight of a layout on the same hosts."""
    facts = reference.resolved.facts
    completed = reference.resolved.config
    config = with_defaults_of(completed, config)
    if layout.workers < completed.workers:
        facts = replace(facts, machines=facts.machines.only(ranks_in(layout, completed)))
    step_s = perfect_step_s(reference, config.workers, facts, follows_speeds=layout.pattern != "sharded")
    if facts.machines.link:
        nbytes = pattern_of(config).costs.least_network_bytes(facts, config.workers)
        sending_s = nbytes / facts.machines.link.bytes_per_s
        step_s = max(step_s + min(sending_s, facts.machines.socket_s(nbytes)), sending_s)

    steps = reference.total_steps - done
    return Forecast(step_s, reference.preflight_s + job_seconds(facts, config, steps, step_s, step_s))


def with_defaults_of(completed: Config, config: Config) -> Config:
    """Return ``config`` with the task's defaults, which the preflight of ``completed`` has filled in."""
    return replace(
        config, batch=completed.batch, steps=completed.steps, epochs=completed.epochs, sampling=completed.sampling
    )


def perfect_step_s(reference: Choices, workers: int, facts: Facts, follows_speeds: bool = True) -> float:
    """Return the step time if ``workers`` on the hosts of ``facts`` divided one worker's step without any loss.

    Args:
        follows_speeds: Whether faster workers can get more of the work.
    """
    resolved = reference.resolved
    local_batches = resolved.pattern.workload.num_local_batches(resolved.config.workers)
    alone = replace(facts, profile=facts.profile.scaled(local_batches))
    alone_s = alone.profile.step_s + alone.exposed_loading_s
    speeds = facts.machines.speeds(workers)
    total_speed = sum(speeds) if follows_speeds else workers * min(speeds)
    return alone_s / total_speed * facts.machines.crowding(workers)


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
