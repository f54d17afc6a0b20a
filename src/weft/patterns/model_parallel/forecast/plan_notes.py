"""Plan notes that describe how the model is split. This module does not import torch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from weft.codecs.selection import format_time
from weft.codecs.spec import NONE, is_compressed
from weft.patterns.facts import summed_up
from weft.patterns.model_parallel.device_mesh import TENSOR
from weft.patterns.model_parallel.forecast.model_split import NOTHING_ASKED, ModelSplit
from weft.patterns.model_parallel.forecast.replica_compression import compression
from weft.patterns.model_parallel.pipeline.schedule_choice import at_least_s
from weft.patterns.model_parallel.scaled_facts import compute_s


def notes(split: ModelSplit) -> list[str]:
    return [
        *_stages(split),
        *_cut_tensors(split),
        *_gathered_blocks(split),
        *_initialisation(split),
        *_compression(split),
        *_running_buffers(split),
    ]


def why_made_whole(split: ModelSplit) -> str:
    """Explain why each worker must build the full model first, or return "" if it does not have to."""
    return (
        "stages are told apart once all of it is there"
        if split.layout.pipeline > 1
        else split.facts.sharding.why_not_deferred
    )


def _stages(split: ModelSplit) -> Iterator[str]:
    chosen, pipeline = split.chosen, split.facts.pipeline
    if chosen is None:
        if split.pipelined._replace(tensor=1) != NOTHING_ASKED:
            yield "one worker runs no pipeline: schedule, microbatches, stages_per_worker and chunks have no effect"
        return
    assert pipeline is not None
    for stage, items in enumerate(chosen.stages):
        first, last = pipeline.items[items.start].name, pipeline.items[items.stop - 1].name
        between = first if first == last else f"{first} to {last}"
        yield f"stage {stage}, on worker {chosen.program.placement[stage]} of the pipeline: {between}"
    num = pipeline.microbatches
    flow = "micro-batches of {} examples flow" if num > 1 else "micro-batch of {} examples flows"
    yield f"{num} {flow.format(pipeline.examples)} through the stages" + _time_chunks(pipeline.chunks)
    if limit_s := at_least_s(pipeline):
        alone_s = compute_s(split.facts, 1)
        text = (
            f"each time step waits for the one before: with chunks={len(pipeline.chunks) or 1} a step computes for at least "
            f"{format_time(limit_s)}, however many workers"
        )
        if alone_s > 0:
            text += f": at most {alone_s / limit_s:.2g}x as quick as one worker with as many examples, which computes for {format_time(alone_s)}"
        yield text


def _time_chunks(steps: Sequence[int]) -> str:
    if not steps:
        return ""
    each = str(steps[0]) if steps[0] == steps[-1] else f"{steps[0]} or {steps[-1]}"
    return f", each in {len(steps)} time chunks of {each} steps, a wavefront"


def _cut_tensors(split: ModelSplit) -> Iterator[str]:
    facts, layout = split.facts, split.layout
    if facts.tensor:
        yield from facts.tensor.in_words()
    if across := layout.crossing(TENSOR, facts.together):
        workers = " and ".join(str(rank) for rank in across[0])
        yield (
            f"tensor={layout.tensor} goes across hosts (workers {workers} stand on several): each block waits for the network; take a degree "
            "that divides the workers of every host"
        )


def _gathered_blocks(split: ModelSplit) -> Iterator[str]:
    if split.layout.sharded == 1:
        return
    names = list(split.facts.sharding.block_bytes)
    if names:
        shown = ", ".join(names[:3]) + (f", ... {names[-1]}" if len(names) > 3 else "")
        yield f"gathered block by block: {len(names)} blocks ({shown}); parameters outside them are gathered once a step"
    else:
        yield "the model has no blocks: it is gathered as a whole at each step. Give the task blocks(model)"


def _initialisation(split: ModelSplit) -> Iterator[str]:
    if split.layout.world == split.layout.data:
        return
    if why := why_made_whole(split):
        yield f"each worker makes the model whole before it keeps its part: {why}"
    else:
        yield "the model is made block by block: no worker ever holds the whole"


def _compression(split: ModelSplit) -> Iterator[str]:
    if split.codec == NONE:
        return
    yield from compression(split, split.facts.params).notes(split.layout.data)
    large = {p.name for p in split.facts.params if is_compressed(split.held_part(p).shape)}
    if several := sorted(large & split.held_by_several):
        yield f"compress={split.codec} leaves whole what several workers hold alike: {summed_up(several)}"


def _running_buffers(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    if not split.facts.running or layout.shares == layout.pipeline == 1:
        return
    piece = "micro-batch by itself" if layout.pipeline > 1 else "worker's share by itself"
    text = f"running buffers (BatchNorm): each {piece} is normalised, so this is not the model that one process trains"
    if layout.shares > 1:
        text += "; statistics are averaged over shares, weighted by examples, at each step (integer ones: the largest)"
    yield text
