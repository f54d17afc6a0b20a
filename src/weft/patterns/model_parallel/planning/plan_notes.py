"""Plan notes that describe how the model is split."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from weft.engine.facts import LARGE_BYTES, BuildFacts
from weft.patterns.model_parallel.layout import DATA, EXPERTS, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.planning import offloading
from weft.patterns.model_parallel.planning.facts import PipelineFacts, ShardingFacts, TensorFacts
from weft.patterns.model_parallel.planning.forecast import axes_of, network_bytes, payload_bytes
from weft.patterns.model_parallel.planning.model_split import DEFAULT_PIPELINE_OPTIONS, ModelSplit
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import summarize_names

MAX_USEFUL_SHARE = 0.85  # a run warns if one worker holds more of the parameters
MAX_TRAFFIC_SHARE = 0.8  # the plan suggests another order of the axes if that sends less between hosts
NUM_LISTED = 3  # how many kinds of unsplit parameters the plan lists


def notes(split: ModelSplit) -> list[str]:
    by_axis = {axis.name: list(axis.notes()) for axis in axes_of(split)}
    return [
        *_preflight(split.facts.model.build),
        *_unused_options(split),
        *by_axis.pop(PIPELINE, ()),
        *_axis_order(split),
        *by_axis.pop(TENSOR, ()),
        *_held_parameters(split),
        *offloading.notes(split),
        *by_axis.pop(EXPERTS, ()),
        *_expert_traffic(split),
        *by_axis.pop(SHARDED, ()),
        *_initialization(split),
        *(note for remaining in by_axis.values() for note in remaining),
        *_running_buffers(split),
    ]


def warnings(split: ModelSplit) -> list[str]:
    layout = split.layout
    if not layout.splits_model or layout.offloads or split.held_share <= MAX_USEFUL_SHARE or split.why_uneven:
        return []
    text = f"Splitting saves almost no memory, because one worker still holds {split.held_share:.0%} of the parameters."
    if any(p.sparse for p in split.facts.model.params):  # only sharded accepts them, and it keeps them whole
        return [with_page(f"{text} Use --pattern ps, which divides tables with sparse gradients.", "embeddings")]
    return [with_page(f"{text} Use --pattern sharded, which divides every parameter among the workers.", "sharded")]


def _held_parameters(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    if layout.world == layout.data:
        return
    subject = "The fullest worker" if layout.pipeline > 1 else "Each worker"
    yield f"{subject} holds {split.held_share:.0%} of the parameters."
    tensor = TensorFacts.find(split.facts)
    nbytes = Counter[tuple[str, str]]()
    for p in split.facts.model.params:
        is_kept_by_sharding = layout.uses(SHARDED) and (p.sparse or not p.shape)  # its own note names the tables
        if p.name in split.duplicated_params and not is_kept_by_sharding:
            why = "stages on several workers use it"
            if tensor and p.name not in tensor.parameters:
                why = tensor.unsharded_reasons.get(p.name, "splitting it would save too little")
            nbytes[summarize_names([p.name]), why] += p.nbytes
    for (name, why), size in nbytes.most_common(NUM_LISTED):
        yield f"Replicated: {name} ({format_bytes(size)}), because {why}."


def _preflight(build: BuildFacts) -> Iterator[str]:
    if build.skipped_blocks:
        yield f"The preflight skipped {build.skipped_blocks} repeated blocks, and measured identical ones instead."
    if build.why_not_abridged:
        yield (
            "The preflight built the full model, because it fails without its repeated blocks "
            f"({build.why_not_abridged})."
        )
    if build.was_tried_on_cpu:
        yield "The preflight ran on the CPU, because it did not fit on one GPU. Its timings are CPU timings."


def _unused_options(split: ModelSplit) -> Iterator[str]:
    if split.layout.pipeline == 1 and split.pipelined._replace(tensor=1) != DEFAULT_PIPELINE_OPTIONS:
        yield "One worker runs no pipeline, so schedule, microbatches, stages_per_worker and chunks have no effect."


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
            f"With -o outermost={other}, a worker would send about {format_bytes(other_bytes)} per step between hosts "
            f"instead of {format_bytes(nbytes)}."
        )


def _expert_traffic(split: ModelSplit) -> Iterator[str]:
    if split.layout.experts == 1:
        return
    sharding = ShardingFacts.of(split.facts)
    nbytes = payload_bytes(split)
    gathering = replace(split, layout=replace(split.layout, experts=1))
    if sharding.block_bytes and (other_bytes := payload_bytes(gathering)) < nbytes:
        yield (
            f"Without the option experts, a worker would send about {format_bytes(other_bytes)} per step instead of "
            f"{format_bytes(nbytes)}, because the tokens of a micro-batch outweigh the experts."
        )


def _initialization(split: ModelSplit) -> Iterator[str]:
    if not split.layout.splits_model:
        return
    if why := split.facts.model.build.why_not_deferred:
        where = "" if split.facts.machines.device == "cpu" else " in host memory"
        yield f"Each worker builds the full model{where} before it keeps its part: {why}."
        return
    is_one_block = split.layout.uses(SHARDED) and not ShardingFacts.of(split.facts).block_bytes
    if is_one_block or all(p.nbytes < LARGE_BYTES for p in split.facts.model.params):
        return
    if split.layout.uses(SHARDED) and not split.reshard_after_forward:
        yield "The model is initialized block by block, but its blocks stay gathered during each step."
    else:
        holder = "GPU" if split.layout.offloads else "worker"
        yield f"The model is initialized block by block, so no {holder} ever holds all of it."


def _running_buffers(split: ModelSplit) -> Iterator[str]:
    layout = split.layout
    facts = split.facts
    if layout.pipeline == 1:
        yield from facts.batch_norm_notes(layout.shares)
    elif facts.has_local_batch_norm and (layout.shares > 1 or PipelineFacts.of(facts).microbatches > 1):
        yield "BatchNorm normalizes each micro-batch separately, so the result differs from a single process."
    if facts.model.running and layout.shares > 1:
        yield (
            "Running buffers are averaged over local batches at every step, weighted by examples. Integer buffers take "
            "the maximum."
        )
