"""Plan notes that describe how the model is split. This module does not import torch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from weft.codecs.selection import format_size, format_time
from weft.codecs.spec import NONE, is_compressed
from weft.engine.facts import LARGE_BYTES, summarize_names
from weft.patterns.model_parallel.layout import DATA, PIPELINE, TENSOR
from weft.patterns.model_parallel.planning.model_split import DEFAULT_PIPELINE_OPTIONS, ModelSplit
from weft.patterns.model_parallel.planning.replica_compression import compression
from weft.patterns.model_parallel.planning.scaled_facts import compute_s
from weft.patterns.model_parallel.planning.schedule_choice import min_step_s
from weft.patterns.model_parallel.planning.step_traffic import network_bytes
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import counted

MAX_USEFUL_SHARE = 0.85  # a run warns if one worker holds more of the parameters
MAX_TRAFFIC_SHARE = 0.8  # the plan suggests another order of the axes if that sends less between hosts
NUM_LISTED = 3  # how many kinds of unsplit parameters the plan lists


def notes(split: ModelSplit) -> list[str]:
    return [
        *_preflight(split),
        *_stages(split),
        *_axis_order(split),
        *_tensor_parallelism(split),
        *_held_parameters(split),
        *_gathered_blocks(split),
        *_initialization(split),
        *_compression(split),
        *_running_buffers(split),
    ]


def warnings(split: ModelSplit) -> list[str]:
    if split.layout.world == split.layout.data or split.held_share <= MAX_USEFUL_SHARE:
        return []
    text = (
        f"Splitting saves almost no memory, because one worker still holds {split.held_share:.0%} of the parameters. "
        "Use --pattern sharded, which divides every parameter among the workers."
    )
    return [with_page(text, "sharded")]


def _held_parameters(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    if layout.world == layout.data:
        return
    subject = "The fullest worker" if layout.pipeline > 1 else "Each worker"
    yield f"{subject} holds {split.held_share:.0%} of the parameters."
    tensor = split.facts.tensor
    nbytes = Counter[tuple[str, str]]()
    for p in split.facts.params:
        if p.name in split.duplicated_params:
            why = "stages on several workers use it"
            if tensor and p.name not in tensor.parameters:
                why = tensor.unsharded_reasons.get(p.name, "splitting it would save too little")
            nbytes[summarize_names([p.name]), why] += p.nbytes
    for (name, why), size in nbytes.most_common(NUM_LISTED):
        yield f"Replicated: {name} ({format_size(size)}), because {why}."


def _preflight(split: ModelSplit) -> Iterator[str]:
    sharding = split.facts.sharding
    if sharding.skipped_blocks:
        yield f"The preflight skipped {sharding.skipped_blocks} repeated blocks, and measured identical ones instead."
    if sharding.why_not_abridged:
        yield (
            "The preflight built the full model, because it fails without its repeated blocks "
            f"({sharding.why_not_abridged})."
        )
    if sharding.was_tried_on_cpu:
        yield "The preflight ran on the CPU, because it did not fit on one GPU. Its timings are CPU timings."


def _stages(split: ModelSplit) -> Iterator[str]:
    chosen = split.chosen
    pipeline = split.facts.pipeline
    if chosen is None:
        if split.pipelined._replace(tensor=1) != DEFAULT_PIPELINE_OPTIONS:
            yield "One worker runs no pipeline, so schedule, microbatches, stages_per_worker and chunks have no effect."
        return
    assert pipeline is not None
    for stage, items in enumerate(chosen.stages):
        first = pipeline.items[items.start].name
        last = pipeline.items[items.stop - 1].name
        between = first if first == last else f"{first} to {last}"
        yield f"Stage {stage} runs on pipeline worker {chosen.program.placement[stage]}: {between}."
    for why in dict.fromkeys(pipeline.invalid.values()):
        blocks = [name for name, reason in pipeline.invalid.items() if reason == why]
        yield f"No stage can end after {', '.join(blocks)}, because {why}."
    if pipeline.why_not_staged:
        yield (
            f"Validation cannot pass through the stages, because {pipeline.why_not_staged}. Every worker computes all "
            "of it, and each forward pass broadcasts the parameters one at a time."
        )
    num = pipeline.microbatches
    flow = "micro-batches of {} flow" if num > 1 else "micro-batch of {} flows"
    examples = counted(pipeline.examples, "example")
    yield f"{num} {flow.format(examples)} through the stages{_time_chunks(pipeline.chunks)}."
    if limit_s := min_step_s(pipeline):
        alone_s = compute_s(split.facts, 1)
        text = (
            f"Time steps are sequential, so with chunks={len(pipeline.chunks) or 1} a step computes for at least "
            f"{format_time(limit_s)} on any number of workers."
        )
        if alone_s > 0:
            text += (
                f" The speedup is at most {alone_s / limit_s:.2g}x over one worker, which computes for "
                f"{format_time(alone_s)} on the same examples."
            )
        yield text


def _time_chunks(steps: Sequence[int]) -> str:
    if not steps:
        return ""
    each = str(steps[0]) if steps[0] == steps[-1] else f"{steps[0]} or {steps[-1]}"
    return f", each in {len(steps)} time chunks of {each} steps (a wavefront)"


def _axis_order(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    if layout.pipeline == 1:
        return
    if layout.data == 1:
        if layout.outermost == PIPELINE:
            yield "With data=1, outermost=pipeline has no effect until the run grows."
        return
    if layout.outermost == PIPELINE and split.spans_hosts(DATA):
        yield (
            f"The {layout.data * layout.tensor} workers of a stage span hosts, so gradients cross the network despite "
            "outermost=pipeline. Use a number that divides the number of workers on each host."
        )
    other = DATA if layout.outermost == PIPELINE else PIPELINE
    nbytes = network_bytes(split)
    other_bytes = network_bytes(replace(split, layout=replace(layout, outermost=other)))
    if other_bytes < MAX_TRAFFIC_SHARE * nbytes:
        yield (
            f"With -o outermost={other}, a worker would send about {format_size(other_bytes)} per step between hosts "
            f"instead of {format_size(nbytes)}."
        )


def _tensor_parallelism(split: ModelSplit) -> Iterator[str]:
    facts = split.facts
    layout = split.layout
    if facts.tensor:
        yield from facts.tensor.describe()
    if across := layout.crossing(TENSOR, facts.local_groups):
        workers = " and ".join(str(rank) for rank in across[0])
        yield (
            f"tensor={layout.tensor} spans hosts (workers {workers}), so every block waits for the network. Use a "
            "degree that divides the number of workers on each host."
        )


def _gathered_blocks(split: ModelSplit) -> Iterator[str]:
    if split.layout.sharded == 1:
        return
    names = list(split.facts.sharding.block_bytes)
    if split.facts.sharding.is_small:
        yield (
            "The model is small, so it is gathered at once and stays gathered until its backward pass, regardless of "
            "reshard. To gather it block by block, define blocks(model) on the task."
        )
    elif names:
        shown = ", ".join(names[:3]) + (f", ... {names[-1]}" if len(names) > 3 else "")
        yield (
            f"Parameters are gathered block by block: {len(names)} blocks ({shown}). Parameters outside them are "
            "gathered once per step."
        )
    else:
        yield "The model has no blocks, so it is gathered in full at every step. Define blocks(model) on the task."


def _initialization(split: ModelSplit) -> Iterator[str]:
    if split.layout.world == split.layout.data:
        return
    sharding = split.facts.sharding
    if why := sharding.why_not_deferred:
        where = "" if split.facts.device == "cpu" else " in host memory"
        yield f"Each worker builds the full model{where} before it keeps its part: {why}."
        return
    is_one_block = split.layout.sharded > 1 and not sharding.block_bytes
    if is_one_block or all(p.nbytes < LARGE_BYTES for p in split.facts.params):
        return
    if split.layout.sharded > 1 and not split.reshard_after_forward:
        yield "The model is initialized block by block, but its blocks stay gathered during each step."
    else:
        yield "The model is initialized block by block, so no worker ever holds all of it."


def _compression(split: ModelSplit) -> Iterator[str]:
    if split.codec == NONE:
        return
    yield from compression(split, split.facts.params).notes(split.layout.data)
    large = {p.name for p in split.facts.params if is_compressed(split.held_part(p).shape)}
    if several := sorted(large & split.duplicated_params):
        yield (
            f"compress={split.codec} does not apply to parameters that are duplicated within a replica: "
            f"{summarize_names(several)}."
        )


def _running_buffers(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    if not split.facts.running or layout.shares == layout.pipeline == 1:
        return
    piece = "micro-batch" if layout.pipeline > 1 else "local batch"
    text = (
        f"Running buffers (BatchNorm): each {piece} is normalized separately, so the result differs from that of a "
        "single process."
    )
    if layout.shares > 1:
        text += (
            " The statistics are averaged over local batches at every step, weighted by examples. Integer buffers "
            "take the maximum."
        )
    yield text
