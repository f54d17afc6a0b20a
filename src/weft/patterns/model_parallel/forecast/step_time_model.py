"""Predicts the seconds of a step of a split model, and of the same batch with fewer workers. No torch here.

One worker's compute is measured alone (preflight), and workers that share cores share them evenly. An exchange takes its latency and its bytes by the
link's speed; since a worker computes nothing meanwhile, both add up. A pipeline is simulated. The result is good to about a quarter: it leaves out other
programs on the machine, and the caches and memory that workers share.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from weft.cost import GIGABIT, UNMEASURED, LinkSpeed
from weft.patterns.facts import Facts
from weft.patterns.model_parallel.device_mesh import AXES, SHARDED, Layout
from weft.patterns.model_parallel.forecast.memory_forecast import worker_memory
from weft.patterns.model_parallel.forecast.model_split import ModelSplit, trainable
from weft.patterns.model_parallel.forecast.step_traffic import BytesFor, Traffic, sent_by_axis
from weft.patterns.model_parallel.pipeline.schedule_choice import predicted
from weft.patterns.model_parallel.scaled_facts import assumed_speed, compute_s, on_host, scaled, slowest_in_words
from weft.plan import Alternative, StepPlan

SHARDING_S = 0.5e-3  # of a core, in FSDP's hooks and copies round each exchange of any size


def step_plan(
    split: ModelSplit,
    halves: Iterable[tuple[ModelSplit, str, list[str]]],
    bytes_for: BytesFor,
    transport: str,
    tried_s: float,
) -> StepPlan:
    """``halves``: the same with half of the workers, with the pattern and the options that ask for it. ``tried_s``: what a step has taken in a trial; 0: nobody tried."""
    seconds, workers = step_seconds(split, bytes_for, transport), split.layout.world
    alone, copies = (ModelSplit(split.facts, Layout(data=n)) for n in (1, workers))
    others = [(alone, "allreduce", []), *halves, (copies, "allreduce", [])] if workers > 1 else []
    alternatives = [alternative(split, *other, bytes_for, transport) for other in others]
    return StepPlan(seconds=seconds, link=link_in_words(split.facts), alternatives=alternatives, tried_s=tried_s)


def step_seconds(split: ModelSplit, bytes_for: BytesFor, transport: str) -> dict[str, float]:
    """Seconds of a step by what they go into."""
    facts, layout, chosen = split.facts, split.layout, split.chosen
    slowdown = max(1.0, on_host(facts, layout.world) / facts.cores)
    if chosen is None:
        parts = {"computing": compute_s(facts, layout.tensor) * slowdown}
    else:
        flow = predicted(facts, split.pipelined, chosen)
        parts = {"computing": max(flow.busy_s), "waiting for stages": flow.step_s - max(flow.busy_s)}
    parts["optimizer"] = facts.optimizer_s * stepped_part(split) * slowdown
    if layout.world > 1:
        sent = sent_by_axis(split, bytes_for, transport)
        parts["exchanging"] = sum(exchange_s(on, speed_on(facts, layout, axis)) for axis, on in sent.items())
        if layout.sharded > 1:
            parts["exchanging"] += sent[SHARDED].exchanges * SHARDING_S * slowdown
    return parts


def exchange_s(traffic: Traffic, speed: LinkSpeed) -> float:
    return traffic.exchanges * speed.latency_s + traffic.nbytes / speed.bytes_per_s


def stepped_part(split: ModelSplit) -> float:
    """The part of all trained parameters that the busiest worker's optimizer steps."""
    whole = sum(p.nbytes for p in trainable(split.facts.params))
    return max(split.held_bytes(trainable(params)) for params in split.by_stage_worker) / whole


def speed_on(facts: Facts, layout: Layout, axis: str) -> LinkSpeed:
    """The speed of the links along ``axis``, or, for any other name, among all workers: as measured, else as assumed within hosts or between them."""
    if not facts.between_hosts:
        return facts.speed or UNMEASURED
    crosses = axis not in AXES or layout.crossing(axis, facts.together)
    return facts.speed or GIGABIT if crosses else UNMEASURED


def link_in_words(facts: Facts) -> str:
    speeds = facts.pipeline.speeds.values() if facts.pipeline else ()
    return slowest_in_words([facts.speed] if facts.speed else speeds, assumed_speed(facts))


def alternative(
    split: ModelSplit, other: ModelSplit, pattern: str, options: list[str], bytes_for: BytesFor, transport: str
) -> Alternative:
    """``other``, with the global batch of ``split``. One worker that has too little memory for all activations takes the batch in pieces."""
    facts, workers = scaled(split.facts, split.layout.shares / other.layout.shares), other.layout.world
    other = replace(other, facts=facts)
    purposes = worker_memory(other)
    left, activations, memory = facts.memory_left, purposes["activations"], sum(purposes.values())
    if workers == 1 and left and memory > left > memory - activations:
        pieces = math.ceil(activations / (left - memory + activations))
        options, memory = [f"accumulate={pieces}"], memory - activations + activations // pieces
    step_s = sum(step_seconds(other, bytes_for, transport).values())
    on_one_host = memory * on_host(facts, workers)
    return Alternative(pattern=pattern, workers=workers, options=options, step_s=step_s, bytes_on_host=on_one_host)
