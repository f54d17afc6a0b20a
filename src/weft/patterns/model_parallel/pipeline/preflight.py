"""Finds where a model can be split into pipeline stages, and how it can be evaluated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import torch
from torch import nn

from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.model.blocks import find_blocks, kind_of
from weft.engine.preflight.abridgement import Abridgement
from weft.errors import Incompatible, TaskError
from weft.patterns.model_parallel.pipeline.data_flow import TaskCall, extend_to_skipped_blocks, trace_data_flow
from weft.patterns.model_parallel.pipeline.stage_dry_run import DryRun
from weft.patterns.model_parallel.pipeline.stage_profiler import profile
from weft.patterns.model_parallel.pipeline.stage_runner import OutOfOrder, StagedModel
from weft.patterns.model_parallel.planning.facts import PipelineFacts, TensorFacts
from weft.task import Task


def learn(
    task: Task,
    model: nn.Module,
    batch: Any,
    *held_out: Any,
    small_batch: Any = None,
    other_batches: Iterable[Any] = (),
    workers: int = 2,
    written: Collection[str] = (),
    tensor: TensorFacts | None = None,
    split: bool = True,
    beside: int = 0,
) -> PipelineFacts:
    """Find the blocks after which a stage can end, and profile the items between them on the micro-batch ``batch``.

    Args:
        held_out: A batch of each validation set.
        small_batch: Replaces ``batch`` in the dry runs, as long as they pass. The trace keeps ``batch``, which may
            reach more of the model.
        other_batches: Training batches that may show which blocks depend on the batch.
        written: The names of the buffers that a training step writes to.
        split: Whether to also time and check a backward pass that computes input and weight gradients separately.
        beside: The number of other workers that compute on this host at the same time.
    """
    training = TaskCall(task.loss, batch, is_training=True)
    evaluations, loss_aside, optional = evaluation_calls(task, model, held_out)

    runs = count_runs(task, model, training)
    invalid = {name: f"the block runs {count} times in one call of loss" for name, count in runs.items() if count != 1}
    if len(set(map(kind_of, runs))) > 1:  # a single list of blocks has no side branch
        optional |= varying_blocks(task, model, other_batches)
    split_modules = [*tensor.styles, *tensor.entered] if tensor else []
    if tensor is not None:
        invalid |= dict.fromkeys(tensor.blocks_with_sharded_output, "tensor parallelism splits its output")
    is_repeated = any(runs.values()) and 1 not in runs.values()
    while True:
        names = [name for name in runs if name not in invalid]
        check_enough(task, len(names) + 1, workers, invalid, is_repeated)
        why_not_staged = ""
        try:
            flow, uses, skips = trace_data_flow(task, model, names, [training, *evaluations], written, split_modules)
        except OutOfOrder:
            why_not_staged = "it does not run each block once"
            flow, uses, skips = trace_data_flow(task, model, names, [training], written, split_modules)

        with closing(StagedModel(task, model, names, flow)) as staged:
            staged.track_buffers(written, uses)
            rejected = boundaries_across_buffers(names, written, uses)
            if not rejected:
                brief = passing_dry_run(staged, uses, training, small_batch)
                dry_run = brief or DryRun(staged, uses, training)
                rejected = {} if brief else dry_run.invalid_boundaries()
            if rejected:
                source = Abridgement.of(model).source
                invalid |= {name: rejected[source(name)] for name in names if source(name) in rejected} | rejected
                continue
            for call, has_skipped in zip(evaluations, skips[1:], strict=False):
                why_not_staged = why_not_staged or why_not_in_stages(staged, uses, call, has_skipped)
            check_tensor_parallel_modules(staged, split_modules)
            items, unsplit = profile(staged, batch, uses, split, beside)
            split_error = ""
            if split and not (unsplit or flow.has_side_gradients or (brief and brief.can_split_backward())):
                dry_run = DryRun(staged, uses, training) if brief else dry_run
                split_error = dry_run.split_backward_error()
            extend_to_skipped_blocks(staged, uses)
        return PipelineFacts(
            items=items,
            uses=uses,
            flow=flow,
            invalid=invalid,
            optional=[k for k, name in enumerate(names) if name in optional],
            why_not_staged=why_not_staged,
            runs_in_eval_mode=bool(evaluations) and not why_not_staged,
            loss_aside=loss_aside,
            unsplit=unsplit or split_error,
            is_split_wrong=bool(split_error),
            why_split_unchecked=dry_run.why_split_unchecked,
            needs_microbatch=small_batch is not None and brief is None,
        )


def passing_dry_run(
    staged: StagedModel, uses: Mapping[str, Sequence[int]], call: TaskCall, small_batch: Any
) -> DryRun | None:
    """Return the dry run of ``call`` on ``small_batch``, or None unless a stage can end after every block.

    A failure proves nothing, because a few examples may skip a block that every micro-batch runs.
    """
    if small_batch is not None:
        with suppress(Exception):
            dry_run = DryRun(staged, uses, call._replace(batch=small_batch))
            if not dry_run.why_not():
                return dry_run
    return None


def why_not_in_stages(staged: StagedModel, uses: Mapping[str, Sequence[int]], call: TaskCall, has_skipped: bool) -> str:
    """Return why ``call`` of validation cannot pass through the stages, or an empty string."""
    if has_skipped:  # a stage may then borrow any parameter
        uses = dict.fromkeys(uses, range(staged.num_items))
    staged.may_skip = has_skipped
    why = DryRun(staged, uses, call).why_not()
    staged.may_skip = False
    return why


def evaluation_calls(task: Task, model: nn.Module, held_out: Sequence[Any]) -> tuple[list[TaskCall], bool, set[str]]:
    """Return the calls that validation makes, whether it needs a separate one for the loss, and the blocks it skips."""
    evaluations = [TaskCall(task.evaluate, each) for each in held_out]
    loss_aside = False
    skipped: set[str] = set()
    for call in evaluations:
        with call.on(model) as evaluate, counting_runs(task, model) as runs:
            loss_aside |= "loss" not in evaluate()
        skipped.update(name for name, count in runs.items() if not count)
    if loss_aside:
        evaluations += [TaskCall(task.loss, each) for each in held_out]
    return evaluations, loss_aside, skipped


def boundaries_across_buffers(
    names: Sequence[str], written: Collection[str], uses: Mapping[str, Sequence[int]]
) -> dict[str, str]:
    """Return the blocks after which a ``written`` buffer rules out the end of a stage, each with the reason."""
    return {
        name: f"buffer {buffer!r} changes in training and is used on both sides"
        for buffer in written
        for name in names[uses[buffer][0] : uses[buffer][-1]]
    }


def varying_blocks(task: Task, model: nn.Module, batches: Iterable[Any]) -> set[str]:
    """Return the blocks that do not run exactly once for one of the training ``batches``."""
    varying: set[str] = set()
    for batch in batches:  # the task need not accept one that the run never produces
        with suppress(Exception), preserve_host_rng(), torch.random.fork_rng(devices=[]):
            runs = count_runs(task, model, TaskCall(task.loss, batch, is_training=True))
            varying.update(name for name, count in runs.items() if count != 1)
    return varying


def count_runs(task: Task, model: nn.Module, call: TaskCall) -> dict[str, int]:
    """Return how often ``call`` runs each block, in execution order."""
    with call.on(model) as code, counting_runs(task, model) as runs:
        code()
    return runs


@contextmanager
def counting_runs(task: Task, model: nn.Module) -> Iterator[dict[str, int]]:
    """Yield a dict that counts the calls of each block. Those that have not run are added on exit."""
    blocks = find_blocks(task, model)
    runs = Counter[str]()
    with ExitStack() as hooks:
        for name, block in blocks.items():
            hooks.enter_context(block.register_forward_hook(lambda *_, name=name: runs.update([name])))
        yield runs
    runs.update(dict.fromkeys(blocks, 0))


def check_tensor_parallel_modules(staged: StagedModel, names: Sequence[str]) -> None:
    for name in names:
        if staged.is_open(name):
            raise Incompatible(
                f"Module {name!r} cannot use both tensor and pipeline parallelism, because other code reads its "
                "intermediate tensors, for example through a hook. Leave it out of the task's tensor_plan(model), or "
                "use --pattern pipeline."
            )


def check_enough(task: Task, num_items: int, workers: int, invalid: dict[str, str], is_repeated: bool) -> None:
    """Raise an error if the model has no blocks, or if invalid boundaries leave fewer items than workers.

    Args:
        num_items: The number of blocks after which a stage can end, plus one.
        invalid: The reason why no stage can end after a block, by block name.
        is_repeated: Whether no block runs exactly once, and some run more often.
    """
    subject = f"{type(task).__name__}'s model"
    if invalid and num_items < workers:
        name = next(reversed(invalid))
        once = " If loss calls the model several times, concatenate the inputs of those calls." if is_repeated else ""
        raise TaskError(
            f"{subject} cannot be split into {workers} stages. No stage can end after block {name!r}, because "
            f"{invalid[name]}.{once} Return other modules from the task's blocks(model), or use --pattern sharded."
        )
    if num_items == 1:
        raise Incompatible(
            f"{subject} has no blocks that run in sequence, so it cannot be split into stages. Define blocks(model) on "
            "the task, or use --pattern sharded."
        )
