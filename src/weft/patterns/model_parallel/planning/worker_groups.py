"""The communication groups along each mesh axis and between pipeline stages. This module does not import torch."""

from __future__ import annotations

from collections.abc import Iterator

from weft.comm.link import WORLD
from weft.engine.aspects import tail_numel
from weft.engine.pattern import CommGroup
from weft.patterns.model_parallel.layout import AXES, DATA, PIPELINE, SHARDED
from weft.patterns.model_parallel.planning.model_split import ModelSplit, trainable
from weft.patterns.model_parallel.planning.schedule.channels import channel_order
from weft.patterns.model_parallel.planning.schedule_choice import channel_name

BLOCKS = "blocks"  # the group on which FSDP's collectives overlap with computing


def groups(split: ModelSplit) -> list[CommGroup]:
    """Return the communication groups. The first one contains all workers."""
    layout = split.layout
    workers = layout.world
    tail = 8 * tail_numel(layout.world, len(split.facts.params))
    gradients = max(split.held_bytes(trainable(params)) for params in split.params_by_pipeline_rank)
    along_axes = [
        CommGroup(axis, ranks, gradients if axis == DATA else tail)
        for axis in AXES
        if 1 < getattr(layout, axis) < workers
        for ranks in layout.groups(axis)
    ]
    if split.overlaps_on_cpu:
        along_axes += [CommGroup(BLOCKS, ranks, tail, is_pipelined=True) for ranks in layout.groups(SHARDED)]
    of_all = tail + (gradients if layout.data == workers else 0)
    return [CommGroup(WORLD, tuple(range(workers)), of_all), *along_axes, *_between_stages(split)]


def _between_stages(split: ModelSplit) -> Iterator[CommGroup]:
    """Yield a two-worker group for each channel between pipeline workers. Each direction has its own group."""
    if split.chosen is None:
        return
    assert split.facts.pipeline is not None
    nbytes = max(item.output_bytes for item in split.facts.pipeline.items)
    for sender, receiver in channel_order(split.chosen.program):
        for row in split.layout.groups(PIPELINE):
            pair = tuple(sorted((row[sender], row[receiver])))  # a link lists its members in rank order
            yield CommGroup(channel_name(sender, receiver), pair, nbytes, is_background=True)
