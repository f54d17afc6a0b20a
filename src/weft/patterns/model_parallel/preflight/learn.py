"""The preflight of the model-parallel patterns: checks that the task's model can be split, and determines how."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace
from torch import Tensor

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.evaluation.metrics import first_evaluation
from weft.engine.facts import Facts, PipelineFacts, TensorFacts, summarize_names
from weft.engine.model.block_forward import BlockForward
from weft.engine.model.blocks import find_blocks, kind_of
from weft.engine.model.precision import full_precision
from weft.engine.optimizers.parameter_replacement import check_optimizer_uses_params
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.few_examples import activation_bytes, few_examples, probe_briefly
from weft.engine.preflight.tried_task import TriedTask
from weft.errors import Incompatible, TaskError
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.pipeline.activation_rows import activation_rows, is_division_neutral
from weft.patterns.model_parallel.pipeline.preflight import learn as learn_stages
from weft.patterns.model_parallel.pipeline.stage_runner import min_microbatch_size
from weft.patterns.model_parallel.pipeline.time_chunks import learn as learn_chunks
from weft.patterns.model_parallel.planning.schedule_choice import num_microbatches, worthwhile_microbatches
from weft.patterns.model_parallel.preflight.gather_precision import with_half_gathers
from weft.patterns.model_parallel.preflight.optimizer_scope import check_independent_updates
from weft.patterns.model_parallel.preflight.parameter_checks import (
    check_frozen,
    check_hooks,
    check_modes,
    check_results,
    check_sharded_optimizer,
    check_uses,
)
from weft.patterns.model_parallel.preflight.trial_model import SplitModelBuilder
from weft.patterns.model_parallel.sharding.blocks import is_gathered_at_once
from weft.patterns.model_parallel.sharding.random_skips import check_fixed_blocks, skippable_lists
from weft.patterns.model_parallel.tensor.dry_run import dry_run
from weft.patterns.model_parallel.tensor.external_kernels import guard_addresses
from weft.patterns.model_parallel.tensor.partition_plan import SequenceParallelRequest
from weft.patterns.model_parallel.tensor.partition_plan import learn as learn_tensor
from weft.user_code.patching import wrapped
from weft.utils.manual_pages import with_page

T = TypeVar("T")

model_builder = SplitModelBuilder


def learn(pattern: SplitPattern, tried: TriedTask, facts: Facts) -> Facts:
    """Check that the model can be split along each axis of the layout, and add the plans for that to ``facts``."""
    task = tried.task
    config = tried.config
    model = tried.model
    layout = pattern.layout(config.workers)
    share = -(-config.batch // layout.shares)
    blocks = find_blocks(task, model, disjoint=layout.sharded * layout.pipeline > 1)
    abridgement = Abridgement.of(model)
    block_bytes = {name: sum(p.nbytes for p in blocks[abridgement.source(name)].parameters()) for name in blocks}
    is_small = layout.sharded > 1 and is_gathered_at_once(task, model, config.grain_bytes)
    sharding = replace(facts.sharding, block_bytes={} if is_small else block_bytes, is_small=is_small)

    check_optimizer(tried, facts, layout)
    few = few_examples(tried)
    if layout.pipeline > 1:
        probe_loss(partial(check_fixed_blocks, type(task).__name__, model, blocks), tried, few)
    if layout.sharded > 1:
        check_modes(task, model)
        if not is_small:
            skippable = probe_loss(partial(skippable_lists, model, blocks), tried, few)
            sharding = replace(sharding, skippable_lists=skippable)
        # More examples reach more branches of the loss.
        probe_loss(partial(check_sharded_loss, pattern, tried, facts), tried, tried.first_examples)
        if evaluates_outside_blocks(tried):
            sharding = replace(sharding, evaluates_outside_blocks=not is_small)
        if pattern.step_options.uses_autocast and config.gathers_bf16:
            facts = with_half_gathers(
                pattern.step_options.autocast_dtype,
                tried,
                facts,
                loss_of(tried, tried.microbatch),
                share,
                pattern.reshard_after_forward and not is_small,
            )

    # BatchNorm maps any two examples to -1 and 1, which would hide an error from the comparison of the split loss.
    learned: dict[str, Any] = {"sharding": sharding, "few_examples": 0 if facts.has_batch_norm else few}
    if layout.tensor > 1:
        if pattern.sequence_parallel and not blocks:
            raise Incompatible(
                "sequence=true needs a model that is divided into blocks, such as transformer layers, but "
                f"{type(task).__name__}'s model has none. Define blocks(model) on the task, or remove sequence=true."
            )
        ends = list(blocks) if layout.pipeline > 1 else list(blocks)[-1:]  # a stage sends unsharded activations
        by_sequence = SequenceParallelRequest(list(blocks), ends) if pattern.sequence_parallel else None
        learned["tensor"] = plan_tensor_parallelism(tried, share, layout.tensor, by_sequence, few)
    if layout.pipeline > 1:
        learned["pipeline"] = plan_pipeline(pattern, tried, facts, share, learned.get("tensor"), few)
        if learned["pipeline"].needs_microbatch:
            learned["few_examples"] = 0
    return replace(facts, **learned)


def loss_of(tried: TriedTask, examples: int) -> Callable[[], Tensor]:
    """Return a function that runs the forward pass on one batch, with new random numbers in each call."""
    return partial(trial_pass, tried.task, tried.model, tried.batches.of_size(examples), undo=False)


def probe_loss(probe: Callable[[Callable[[], Tensor]], T], tried: TriedTask, few: int) -> T:
    """Run ``probe`` on the loss of ``few`` examples, and on that of a micro-batch if it raises."""
    return probe_briefly(lambda examples: probe(loss_of(tried, examples)), few, tried.microbatch)


def check_optimizer(tried: TriedTask, facts: Facts, layout: MeshLayout) -> None:
    """Check that the task's optimizer and hooks work when each worker holds only a part of the model."""
    task = tried.task
    model = tried.model
    if facts.optimizer.copied_model and layout.sharded * layout.pipeline > 1:
        raise Incompatible(
            f"{type(task).__name__}.optimizer copies the model into self.{facts.optimizer.copied_model}, but with "
            "this pattern each worker has only some of its weights by then. Create the copy in model(), where it does "
            "not get the weights of --init-from, or use --pattern allreduce or tensor."
        )
    if layout.world > layout.data:
        check_optimizer_uses_params(task, model)
        check_hooks(task, model, in_parts=layout.tensor * layout.sharded > 1)
    if layout.tensor > 1:
        guard_addresses()  # the optimizer may have kernels too
    if (degree := max(layout.tensor, layout.sharded)) > 1:
        check_sharded_optimizer(task, model, degree)
    if layout.pipeline > 1:
        check_frozen(task, model)
        check_independent_updates(task, model)


def check_sharded_loss(pattern: SplitPattern, tried: TriedTask, facts: Facts, loss: Callable[[], Tensor]) -> None:
    """Check that FSDP would have each parameter gathered whenever ``loss`` or its backward pass needs it."""
    check = partial(check_uses, tried.task, tried.model, loss, freezes=bool(facts.side_effects.freezes_parameter))
    if pattern.reshard_after_forward:  # one forward pass serves both checks
        check_results(tried.task, tried.model, partial(check, stays=False))
    else:
        check(stays=True)


def evaluates_outside_blocks(tried: TriedTask) -> bool:
    """Return True if the evaluation uses a block's parameters without calling the block."""
    try:
        for batch in tried.evaluation.batches:
            evaluate = partial(first_evaluation, tried.task, tried.model, batch)
            check_uses(tried.task, tried.model, evaluate, stays=False, has_root=True)
    except TaskError:
        return True
    return False


def plan_tensor_parallelism(
    tried: TriedTask, share: int, degree: int, by_sequence: SequenceParallelRequest | None, few: int
) -> TensorFacts:
    """Find the tensor-parallel plan on a micro-batch, and scale its costs to a local batch of ``share`` examples."""
    examples = min(share, max(2, tried.microbatch))  # DTensor treats a dimension of size 1 specially
    batch = tried.batches.of_size(examples)
    small_batch = tried.batches.of_size(few) if 1 < few < examples else None
    plan = learn_tensor(tried.task, tried.model, batch, degree, by_sequence, tried.evaluation.batches, small_batch)
    if examples == share:
        return plan
    ratio = share / examples
    # The plan includes the collectives on gradients, which further micro-batches do not repeat.
    repeated = dry_run(tried.task, tried.model, batch, plan)
    return replace(
        plan,
        all_reduce_bytes=plan.all_reduce_bytes + round((ratio - 1) * repeated.all_reduce_bytes),
        gathered=plan.gathered + round((ratio - 1) * repeated.gathered),
        scattered=plan.scattered + round((ratio - 1) * repeated.scattered),
        compute_s=ratio * plan.compute_s,
        activation_bytes=round(ratio * plan.activation_bytes),
    )


def plan_pipeline(
    pattern: SplitPattern, tried: TriedTask, facts: Facts, share: int, tensor: TensorFacts | None, few: int
) -> PipelineFacts:
    """Divide a local batch of ``share`` examples into micro-batches, and profile the possible stages on one.

    Args:
        tensor: The tensor-parallel plan, if there is one.
        few: The number of examples that are enough for the dry runs.
    """
    task = tried.task
    model = tried.model
    config = tried.config
    layout = pattern.layout(config.workers)
    sizes = facts
    if (pattern.step_options.uses_autocast or pattern.recompute) and tried.microbatch == share:
        # The number of micro-batches affects the result, so it does not depend on these options.
        with full_precision(), wrapped(BlockForward, "checkpoint", lambda _, forward, run, *tensors: run()):
            sizes = replace(facts, activation_bytes=activation_bytes(model, tried.batches, share))
    is_by_size = config.grain_bytes > 0 and not pattern.pipelined.microbatches
    rows = math.inf
    if is_by_size and config.counts_rows and is_division_neutral(facts) and not pattern.micro_tokens:
        rows = probe_briefly(partial(activation_rows, tried, share), few, tried.microbatch)
    wanted = worthwhile_microbatches(sizes, config, layout, pattern.pipelined.chunks, rows)
    wanted = facts.passes_per_step(wanted)
    if facts.couples_examples:
        wanted = 1
    microbatches = num_microbatches(pattern.pipelined, wanted, share, min_microbatch_size(model))
    examples = -(-share // microbatches)
    chunks = pattern.pipelined.chunks
    if pattern.micro_tokens:
        examples = min(examples, max(2, tried.microbatch))
    # Schedules with time chunks never split the backward pass, and splitting is slow for recurrent blocks.
    options = pattern.step_options.block_options
    known = learn_stages(
        task,
        model,
        tried.batches.of_size(examples),
        *tried.evaluation.batches,
        small_batch=tried.batches.of_size(few) if few < examples else None,
        workers=layout.pipeline,
        written=[buffer.name for buffer in facts.running],
        tensor=tensor,
        split=chunks == 1 and not options,
        beside=tried.threads.other_workers,
    )
    known = replace(known, examples=examples, microbatches=microbatches, is_by_size=is_by_size)
    if options:
        known = replace(known, unsplit=f"with {options[0]}=true, each part would repeat the work of a whole block")
    eager = [item.name for item in known.items if kind_of(item.name) in known.flow.opened]
    if pattern.compile and eager:
        text = (
            f"compile=true does not apply to {summarize_names(eager)}, because a pipeline must follow the tensors "
            "that leave these blocks through hooks or attributes. To compile them, use --pattern sharded."
        )
        facts.warnings.append(with_page(text, "memory"))
    return learn_chunks(task, model, tried.batches.of_size(examples), known, chunks)
