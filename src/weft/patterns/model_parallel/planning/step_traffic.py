"""Forecast of the bytes sent per step along each mesh axis."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from weft.codecs.spec import NONE
from weft.comm.link import WORLD
from weft.config import Config
from weft.cost import (
    HIERARCHICAL,
    BytesFor,
    all_gather_bytes,
    pipelined_transport,
    reduce_scatter_bytes,
    ring_all_reduce_bytes,
    stage_transport,
)
from weft.engine.aspects import tail_numel
from weft.engine.facts import ParamFact
from weft.patterns.model_parallel.layout import AXES, DATA, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable
from weft.patterns.model_parallel.planning.replica_compression import compression
from weft.patterns.model_parallel.planning.schedule_choice import sent_bytes
from weft.patterns.model_parallel.planning.worker_groups import BLOCKS
from weft.plan import LinkPlan


class AxisTraffic(NamedTuple):
    """The bytes that one worker sends per step, and the number of collectives."""

    nbytes: int
    exchanges: int


def sent_by_axis(split: ModelSplit, bytes_for: BytesFor, transport: str) -> dict[str, AxisTraffic]:
    """Return the per-step traffic of the busiest worker along each mesh axis in use.

    The ``pipeline`` entry covers only the gradients of tied parameters, because the schedule sends the activations. The
    additional ``WORLD`` entry covers the example counts, losses, stop flags and running buffers that all workers
    exchange.
    """
    facts = split.facts
    layout = split.layout
    bookkeeping = 8 * tail_numel(layout.world, len(trainable(facts.params))) + facts.running_bytes
    sent = {WORLD: AxisTraffic(bytes_for(bookkeeping, layout.world), 1)}
    # On NCCL, FSDP and DTensor bypass the link and its headers, so they send as much as over shared memory.
    direct = (ring_all_reduce_bytes, "shm") if transport == "nccl" else (bytes_for, transport)
    if layout.tensor > 1:
        sent[TENSOR] = _activations(split, *direct)
    if layout.sharded > 1:
        nbytes, exchanges = _gathered_parameters(split, *direct)
        passes = facts.passes_per_step(split.accumulate)
        sent[SHARDED] = AxisTraffic(nbytes * passes, exchanges * passes)
    if tied := trainable(split.tied_params):
        sent[PIPELINE] = AxisTraffic(bytes_for(split.held_bytes(tied), layout.pipeline), len(tied))
    if layout.data > 1:
        sent[DATA] = max(_gradients(split, params, bytes_for, transport) for params in split.params_by_pipeline_rank)
    return sent


def _activations(split: ModelSplit, bytes_for: BytesFor, transport: str) -> AxisTraffic:
    tensor_facts = split.facts.tensor
    size = split.layout.tensor
    assert tensor_facts is not None
    nbytes = bytes_for(tensor_facts.all_reduce_bytes, size) if tensor_facts.all_reduce_bytes else 0
    part = tensor_facts.gathered * tensor_facts.degree // size  # per worker
    nbytes += all_gather_bytes(transport, part, size) if part else 0
    nbytes += reduce_scatter_bytes(transport, tensor_facts.scattered, size, bytes_for) if tensor_facts.scattered else 0
    return AxisTraffic(nbytes, tensor_facts.exchanges)


def _gathered_parameters(split: ModelSplit, bytes_for: BytesFor, transport: str) -> AxisTraffic:
    facts = split.facts
    size = split.layout.sharded
    times = 2 if split.reshard_after_forward else 1
    in_blocks = split.held_bytes(facts.gathered_params, in_blocks=True) * size
    # Parameters outside any block are gathered once and kept until the backward pass ends.
    rest = split.held_bytes(facts.gathered_params) * size - in_blocks
    gathered = times * in_blocks + rest
    reduced = split.held_bytes(trainable(facts.params)) * size
    nbytes = all_gather_bytes(transport, gathered // size, size)
    nbytes += reduce_scatter_bytes(transport, reduced, size, bytes_for)
    return AxisTraffic(nbytes, (times + 1) * len(facts.sharding.block_bytes) + 2)


def _gradients(
    split: ModelSplit, params: Sequence[ParamFact], bytes_for: BytesFor, transport: str, steps: int = 0
) -> AxisTraffic:
    """Return the per-step gradient traffic between replicas for a worker that holds ``params``.

    If ``steps`` is nonzero, the traffic is averaged over that many steps, because a codec may compress less during
    warm-up.
    """
    trained = trainable(params)
    size = split.layout.data
    if split.sums_in_place(transport):
        bytes_for = ring_all_reduce_bytes
    if split.codec == NONE:
        return AxisTraffic(bytes_for(split.held_bytes(trained), size), 1)
    uncompressed = split.held_bytes([p for p in trained if p.name in split.duplicated_params])
    return AxisTraffic(compression(split, params).bytes_sent(uncompressed, size, bytes_for, transport, steps), 1)


def network_bytes(split: ModelSplit) -> int:
    """Estimate what one worker sends per step along the axes that span hosts, without a transport's overhead."""
    sent = Counter({axis: on.nbytes for axis, on in sent_by_axis(split, ring_all_reduce_bytes, "shm").items()})
    if split.chosen is not None:
        assert split.facts.pipeline is not None
        sent[PIPELINE] += max(sent_bytes(split.chosen, split.facts.pipeline))
    return sum(sent[axis] for axis in AXES if split.spans_hosts(axis))


def link_plans(split: ModelSplit, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
    """Return the plan's description of each link: its members, payload and bytes per step."""
    if config.workers == 1:
        return []
    facts = split.facts
    layout = split.layout
    sent = sent_by_axis(split, bytes_for, transport)
    dtypes = ", ".join(facts.gradient_bytes)

    def plan(axis: str, members: str, what: str, nbytes: int) -> LinkPlan:
        group = WORLD if axis == WORLD or getattr(layout, axis) == config.workers else axis
        is_shared_memory = transport == HIERARCHICAL and group != WORLD and not split.spans_hosts(axis)
        carrier = "shm" if is_shared_memory else transport
        return LinkPlan(members=members, transport=carrier, bytes_per_step=nbytes, what=what, group=group)

    bookkeeping = "weights, losses, stop flags" + (", running buffers" if facts.running else "")
    plans = [plan(WORLD, f"{config.workers} workers", bookkeeping, sent[WORLD].nbytes)]
    if layout.tensor > 1:
        assert facts.tensor is not None
        members = f"{layout.tensor} tensor-parallel workers"
        what = f"activations, forward and backward, in {facts.tensor.exchanges} collectives"
        plans.append(plan(TENSOR, members, what, sent[TENSOR].nbytes))
    if layout.sharded > 1:
        twice = split.reshard_after_forward and facts.sharding.block_bytes
        when = "before forward and again before backward" if twice else "once"
        members = f"{layout.sharded} workers that shard one replica"
        kinds = ", ".join(sorted({p.dtype for p in facts.gathered_params}))
        shards = plan(SHARDED, members, f"parameters ({kinds}), gathered {when}; gradients", sent[SHARDED].nbytes)
        if split.overlaps_on_cpu:
            pipelined = pipelined_transport(transport, config.link)
            nbytes = sent_by_axis(split, bytes_for, pipelined)[SHARDED].nbytes
            shards = replace(shards, group=BLOCKS, transport=pipelined, bytes_per_step=nbytes)
        plans.append(shards)
    plans += _between_stages(split, stage_transport(transport, config.link))
    if PIPELINE in sent:
        members = f"{layout.pipeline} pipeline workers"
        plans.append(plan(PIPELINE, members, "gradients of the parameters that stages share", sent[PIPELINE].nbytes))
    if layout.data > 1:
        members = f"{layout.data} workers that hold the same part"
        compressed = f", compressed by {split.codec} except for small tensors" if split.codec != NONE else ""
        steps = config.total_steps(facts.train_examples)
        for params in split.params_by_pipeline_rank:
            nbytes = _gradients(split, params, bytes_for, transport, steps).nbytes
            plans.append(plan(DATA, members, f"gradients ({dtypes}) of that part{compressed}", nbytes))
    return plans


def _between_stages(split: ModelSplit, transport: str) -> list[LinkPlan]:
    if split.chosen is None:
        return []
    assert split.facts.pipeline is not None
    return [
        LinkPlan(
            members=f"pipeline worker {k} of {split.layout.pipeline}",
            transport=transport,
            bytes_per_step=nbytes,
            what="activations to the next stage, gradients to the previous one",
            group=PIPELINE,
        )
        for k, nbytes in enumerate(sent_bytes(split.chosen, split.facts.pipeline))
    ]
