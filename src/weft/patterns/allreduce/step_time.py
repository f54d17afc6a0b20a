"""Predicts the step time of ``allreduce`` from the preflight's timings and the speed of the link."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from weft import cost
from weft.codecs.selection import format_rate
from weft.config import Config
from weft.engine.aspects import EXCHANGE_S, LOOP_S, CostModel
from weft.engine.facts import Facts
from weft.patterns.allreduce.buckets import is_pipelined
from weft.plan import StepPlan


def step_plan(
    costs: CostModel[Any], facts: Facts, config: Config, bytes_for: cost.BytesFor, transport: str, tried_s: float
) -> StepPlan | None:
    """Return the seconds of a step by activity, or None if the task was not timed. Codecs are assumed to be free."""
    workers = config.workers
    if facts.step_cost is not None:  # it includes the loading
        fixed_s, example_s, optimizer_s = facts.step_cost
        compute_s = costs.pattern.accumulate * fixed_s + example_s * config.batch / workers
        compute_s = max(compute_s - facts.loading_s, 0.0)
    elif facts.step_s:
        optimizer_s = facts.optimizer_s
        compute_s = facts.step_s - optimizer_s
    else:
        return None

    crowding = facts.crowding(workers)
    seconds = {
        "computing": (LOOP_S + compute_s) * crowding,
        "loading": facts.exposed_loading_s * crowding,
        "optimizer": optimizer_s / costs.optimizer_shards(facts, workers, transport) * crowding,
    }
    if workers == 1:
        return StepPlan(seconds=seconds, link="", tried_s=tried_s)

    nbytes = sum(link.bytes_per_step for link in costs.traffic(facts, config, bytes_for, transport))
    seconds["exchanging"] = EXCHANGE_S * crowding
    if facts.device == "cpu":
        seconds["exchanging"] += nbytes / cost.ADD_BYTES_PER_S * crowding
    if transport in cost.SAME_MEMORY:
        return StepPlan(seconds=seconds, link="", tried_s=tried_s)

    speed = facts.speed or cost.UNMEASURED
    timed = replace(facts, step_s=seconds["computing"] + optimizer_s, optimizer_s=optimizer_s)
    seconds["exchanging"] += network_seconds(costs, timed, config, nbytes, transport, speed)
    link = f"link {format_rate(speed.bytes_per_s)} {'measured' if facts.speed else 'assumed'}"
    return StepPlan(seconds=seconds, link=link, tried_s=tried_s)


def network_seconds(
    costs: CostModel[Any], facts: Facts, config: Config, nbytes: float, transport: str, speed: cost.LinkSpeed
) -> float:
    """Return the time by which the link delays a step, in which a worker sends ``nbytes``."""
    ends = config.workers
    if transport == cost.HIERARCHICAL:  # one worker of each host sends for all
        sizes = [len(ranks) for ranks in facts.hosts]
        ends = len(sizes)
        bytes_for = partial(cost.all_reduce_bytes, cost.BETWEEN_HOSTS, hosts=sizes)
        links = costs.traffic(facts, config, bytes_for, transport)
        nbytes = sum(link.bytes_per_step for link in links) * config.workers / ends

    sending_s = nbytes / speed.bytes_per_s
    share, window_s = costs.overlap(facts, config, transport)
    hidden_s = max(0.0, min(share * sending_s, window_s) - facts.socket_s(nbytes))

    rings = len(costs.buckets(facts, config, transport)) or 1
    if is_pipelined(facts, config, costs.pattern.compress):
        rings = 1
    return speed.seconds(nbytes, messages=2 * (ends - 1) * rings + 1) - hidden_s
