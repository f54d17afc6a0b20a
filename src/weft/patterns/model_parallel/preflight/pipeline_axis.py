"""The preflight of the ``pipeline`` axis, which chooses the micro-batches and profiles the possible stages."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from weft.engine.facts import Facts
from weft.engine.model.block_forward import BlockForward
from weft.engine.model.blocks import kind_of
from weft.engine.model.precision import full_precision
from weft.engine.preflight.few_examples import activation_bytes, probe_briefly
from weft.engine.preflight.trial_batches import TrialBatches
from weft.patterns.model_parallel.pipeline.activation_rows import activation_rows, is_division_neutral
from weft.patterns.model_parallel.pipeline.preflight import learn as learn_stages
from weft.patterns.model_parallel.pipeline.stage_runner import min_microbatch_size
from weft.patterns.model_parallel.pipeline.time_chunks import learn as learn_chunks
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.planning.schedule_choice import num_microbatches, worthwhile_microbatches
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.user_code.patching import wrapped
from weft.utils.arithmetic import ceil_div
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import summarize_names

MAX_PROBES = 4  # the batches of a task's sampler that are searched for optional blocks


def learn(trial: SplitTrial, facts: Facts) -> Facts:
    pattern = trial.pattern
    tried = trial.tried
    microbatches = choose_microbatches(trial, facts)
    examples = ceil_div(tried.local_batch, microbatches)
    if pattern.micro_tokens:
        examples = min(examples, max(2, tried.microbatch))

    # Schedules with time chunks never split the backward pass, and splitting is slow for recurrent blocks.
    chunks = pattern.pipelined.chunks
    options = pattern.step_options.block_settings
    pipeline = learn_stages(
        tried.task,
        tried.model,
        tried.batches.of_size(examples),
        *tried.evaluation.batches,
        small_batch=tried.batches.of_size(trial.few) if trial.few < examples else None,
        other_batches=other_batches(tried.batches, min(trial.few, examples)),
        workers=trial.layout.pipeline,
        written=[buffer.name for buffer in facts.model.running],
        tensor=TensorFacts.find(facts),
        split=chunks == 1 and not options,
        beside=tried.threads.other_workers,
    )
    pipeline = replace(pipeline, examples=examples, microbatches=microbatches, is_by_size=is_by_size(trial))
    if options:
        why = f"with {options[0]}, each part would repeat the work of a whole block"
        pipeline = replace(pipeline, unsplit=why)

    eager = [item.name for item in pipeline.items if kind_of(item.name) in pipeline.flow.opened]
    if pattern.compile and eager:
        text = (
            f"compile=true does not apply to {summarize_names(eager)}, because a pipeline must follow the tensors "
            "that leave these blocks through hooks or attributes. To compile them, return those tensors from "
            "the blocks, or use --pattern sharded."
        )
        facts = facts.with_warnings(with_page(text, "memory"))
    if pipeline.needs_microbatch:
        facts = facts.with_findings(few_examples=0)
    return facts.with_family(learn_chunks(tried.task, tried.model, tried.batches.of_size(examples), pipeline, chunks))


def other_batches(batches: TrialBatches, examples: int) -> Iterator[Any]:
    """Yield some batches from different parts of the training set, which may take other paths through the model."""
    sampled = batches.data.sampled
    with suppress(Exception):  # the run reports a bad example when it gets there
        if sampled:
            yield from (batches.train(each[:examples]) for each in sampled[:: ceil_div(len(sampled), MAX_PROBES)])
        else:
            yield from (batches.of_size(examples, from_end) for from_end in (False, True))


def is_by_size(trial: SplitTrial) -> bool:
    return trial.tried.config.grain_bytes > 0 and not trial.pattern.pipelined.microbatches


def choose_microbatches(trial: SplitTrial, facts: Facts) -> int:
    """Return the number of micro-batches in a local batch."""
    pattern = trial.pattern
    tried = trial.tried
    config = tried.config
    activations = facts.profile.activation_bytes
    if (pattern.step_options.uses_autocast or pattern.recompute) and tried.microbatch == tried.local_batch:
        # The number of micro-batches affects the result, so it does not depend on these options.
        with full_precision(), wrapped(BlockForward, "checkpoint", lambda _, forward, run, *tensors: run()):
            activations = activation_bytes(tried.model, tried.batches, tried.local_batch)
    rows = math.inf
    is_neutral = is_division_neutral(facts)
    if is_by_size(trial) and is_neutral and not pattern.micro_tokens:
        rows = probe_briefly(partial(activation_rows, tried, tried.local_batch), trial.few, tried.microbatch)

    nbytes = activations + facts.model.param_bytes
    wanted = worthwhile_microbatches(nbytes, config, trial.layout, pattern.pipelined.chunks, rows, is_neutral)
    wanted = 1 if facts.findings.couples_examples else facts.passes_per_step(wanted)
    return num_microbatches(pattern.pipelined, wanted, tried.local_batch, min_microbatch_size(tried.model))
