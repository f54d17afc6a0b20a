"""Predicts the step time of a model-parallel run and of alternative layouts. This module does not import torch.

The prediction starts from the compute time that the preflight measured, and assumes that workers share cores evenly.
Each collective costs its latency plus its size divided by the bandwidth, and only those of blocks that are sharded
across hosts overlap with computation. Pipelines are simulated. Expect errors of about 25%, because other programs and
cache contention are ignored.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from weft.cost import GIGABIT, UNMEASURED, BytesFor, LinkSpeed
from weft.engine.facts import Facts
from weft.patterns.model_parallel.layout import AXES, SHARDED, MeshLayout
from weft.patterns.model_parallel.planning.memory_forecast import worker_memory
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable
from weft.patterns.model_parallel.planning.scaled_facts import (
    assumed_speed,
    compute_s,
    describe_slowest_link,
    on_host,
    scaled,
)
from weft.patterns.model_parallel.planning.schedule_choice import predicted
from weft.patterns.model_parallel.planning.step_traffic import sent_by_axis
from weft.plan import Alternative, StepPlan

SHARDING_S = 0.5e-3  # CPU time of FSDP's hooks and copies per collective, regardless of its size
#: Pipelines between hosts with CPUs took 1.1 to 1.5 times their simulated step, for an MLP and a small BERT.
PIPELINE_SLOWDOWN = 1.3


def step_plan(
    split: ModelSplit,
    halves: Iterable[tuple[ModelSplit, str, list[str]]],
    bytes_for: BytesFor,
    transport: str,
    tried_s: float,
) -> StepPlan:
    """Predict the step time of ``split``, and of alternative layouts with the same global batch.

    Args:
        halves: Alternatives with half as many workers, as ``(split, pattern name, options)`` tuples.
        tried_s: The step time measured in a trial run, or 0 if no trial was run.
    """
    seconds = step_seconds(split, bytes_for, transport)
    workers = split.layout.world
    alone, copies = (ModelSplit(split.facts, MeshLayout(data=n)) for n in (1, workers))
    others = [(alone, "allreduce", []), *halves, (copies, "allreduce", [])] if workers > 1 else []
    alternatives = [alternative(split, *other, bytes_for, transport) for other in others]
    return StepPlan(seconds=seconds, link=describe_link(split.facts), alternatives=alternatives, tried_s=tried_s)


def step_seconds(split: ModelSplit, bytes_for: BytesFor, transport: str) -> dict[str, float]:
    """Return the predicted seconds per step, by activity."""
    facts = split.facts
    layout = split.layout
    chosen = split.chosen
    slowdown = facts.crowding(layout.world)
    if chosen is None:
        parts = {"computing": compute_s(facts, layout.tensor) * slowdown}
    else:
        flow = predicted(facts, split.pipelined, chosen)
        factor = PIPELINE_SLOWDOWN if facts.between_hosts and facts.device == "cpu" else 1.0
        busy_s = max(flow.busy_s)
        parts = {"computing": factor * busy_s, "waiting for stages": factor * (flow.step_s - busy_s)}
    if facts.exposed_loading_s:
        parts["loading"] = facts.exposed_loading_s * slowdown
    parts["optimizer"] = facts.optimizer_s * optimized_fraction(split) * slowdown
    if layout.world > 1:
        sent = sent_by_axis(split, bytes_for, transport)
        parts["exchanging"] = sum(
            speed_on(facts, layout, axis).seconds(on.nbytes, on.exchanges) for axis, on in sent.items()
        )
        if layout.sharded > 1:
            parts["exchanging"] += sent[SHARDED].exchanges * SHARDING_S * slowdown
        if (split.overlaps_on_cpu or facts.device != "cpu") and layout.sharded > 1 and facts.sharding.block_bytes:
            sharding_s = speed_on(facts, layout, SHARDED).seconds(*sent[SHARDED])
            hidden_s = min(sharding_s, parts["computing"]) - facts.socket_s(sent[SHARDED].nbytes)
            parts["exchanging"] -= max(0.0, hidden_s)
    return parts


def optimized_fraction(split: ModelSplit) -> float:
    """Return the fraction of the trainable parameters that the busiest worker's optimizer updates."""
    trainable_bytes = sum(p.nbytes for p in trainable(split.facts.params))
    return max(split.held_bytes(trainable(params)) for params in split.params_by_pipeline_rank) / trainable_bytes


def speed_on(facts: Facts, layout: MeshLayout, axis: str) -> LinkSpeed:
    """Return the measured or assumed speed of the links along ``axis``, which is a mesh axis or ``WORLD``."""
    if not facts.between_hosts:
        return facts.speed or UNMEASURED
    crosses = axis not in AXES or layout.crossing(axis, facts.local_groups)
    return facts.speed or GIGABIT if crosses else UNMEASURED


def describe_link(facts: Facts) -> str:
    speeds = facts.pipeline.speeds.values() if facts.pipeline else ()
    return describe_slowest_link([facts.speed] if facts.speed else speeds, assumed_speed(facts))


def alternative(
    split: ModelSplit, other: ModelSplit, pattern: str, options: list[str], bytes_for: BytesFor, transport: str
) -> Alternative:
    """Predict the step time and memory of the layout ``other`` if it trained on the same global batch as ``split``.

    If ``other`` has a single worker whose activations would not fit in memory, the result includes an ``accumulate``
    option that makes them fit.
    """
    facts = scaled(split.facts, split.layout.shares / other.layout.shares)
    workers = other.layout.world
    other = replace(other, facts=facts)
    purposes = worker_memory(other, transport)
    left = facts.room_for(1)
    activations = purposes["activations"]
    memory = sum(purposes.values())
    if workers == 1 and left and memory > left > memory - activations:
        pieces = math.ceil(activations / (left - memory + activations))
        options = [f"accumulate={pieces}"]
        memory = memory - activations + activations // pieces
    step_s = sum(step_seconds(other, bytes_for, transport).values())
    on_one_host = memory * on_host(facts, workers)
    return Alternative(pattern=pattern, workers=workers, options=options, step_s=step_s, bytes_on_host=on_one_host)
