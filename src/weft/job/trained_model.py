"""Loads a run's trained model from its checkpoints. This module imports torch, so the launcher imports it lazily."""

from __future__ import annotations

import contextlib
import os
from typing import Any

import torch
from torch import Tensor, nn

from weft.clusters import SCRIPT
from weft.config import COMMON_PART, TaskRef, is_reference
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.model.batch_placement import enter_training, place_model, requested_casting
from weft.engine.model.quantized_layers import load_scales, prevent_repacking
from weft.engine.task_setup import call_data, seed_model
from weft.errors import CheckpointError, Incompatible, RunFolderError
from weft.job.pattern_references import earlier_pattern
from weft.job.task_loading import load_task, mark_private
from weft.patterns import registry
from weft.resilience import checkpoint
from weft.resilience.checkpoint import Checkpoint
from weft.resilience.checkpoint.store import stored_model
from weft.resilience.inventory import current_checkpoints
from weft.resilience.scoreboard import Best, Scores
from weft.storage.run_folder import FINISHED, RunFolder, finished_steps
from weft.task import Task
from weft.task_support.progress import PROGRESS_ATTR, set_progress
from weft.trainer.task import follow_run


def result_checkpoint(folder: RunFolder, steps: int, best: int | None) -> Checkpoint:
    """Load the last checkpoint of the result with ``steps`` steps, or its ``best`` one, which is 0 if it has none."""
    check_model_complete(folder)
    paths = checkpoint.list_checkpoints(folder.stored_checkpoints)
    step = steps if best is None else best
    at_step = [path for path in paths if checkpoint.step_of(path) == step]
    is_latest = (folder.result() or {}).get("steps") == steps
    if not is_latest and (not at_step or (folder.path / FINISHED).exists()):
        if not at_step or step not in finished_steps(folder.path):
            raise CheckpointError(
                f"The run {str(folder.location)!r} has changed since it finished at step {steps}, and no longer has "
                f"this result's {'last' if best is None else 'best'} checkpoint. `weft ckpt list` shows what it has."
            )
        return checkpoint.load(at_step[0], only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE)
    if at_step:
        return pick_checkpoint(folder, step)[0]
    loaded, skipped = pick_checkpoint(folder, None if best is None else best_step(folder))
    if skipped:  # an older checkpoint would not match the result
        raise CheckpointError(skipped[0])
    return loaded


def trained_model(folder: RunFolder, task: Task | TaskRef | None, loaded: Checkpoint) -> nn.Module:
    """Load the model from one of a run's checkpoints. If ``task`` is None, the run's own task builds it."""
    config = folder.config()
    state = model_of(loaded)
    model = new_model(folder, config.task if task is None else task, config.seed, loaded).cpu()
    if config.dtype != "auto":  # also casts buffers that are not in the checkpoint
        place_model(model, None, requested_casting(config.dtype, model))
    enter_training(model)  # the mode in which it was saved
    checkpoint.check_same_model(state, model)
    for name, tensor in model.state_dict(keep_vars=True).items():
        if isinstance(tensor, Tensor) and tensor.dtype != state[name].dtype:
            tensor.data = tensor.data.to(state[name].dtype)
    model.load_state_dict(load_scales(model, state))
    prevent_repacking(model)
    model.eval()
    return model


def new_model(folder: RunFolder, task: Task | TaskRef, seed: int, loaded: Checkpoint) -> nn.Module:
    """Build the model as a worker does, and leave the caller's random state unchanged.

    ``data()`` is called first, because ``model()`` may depend on it.

    Args:
        loaded: The checkpoint that gives the task its step and epoch. Its weights are not loaded here.
    """
    # with an outdated driver, device_count() includes unusable GPUs
    gpus = range(torch.cuda.device_count() if torch.cuda.is_available() else 0)
    with contextlib.ExitStack() as at_end, preserve_host_rng(), torch.random.fork_rng(gpus):
        if isinstance(task, TaskRef):
            if not (task.target or task.pickled):
                raise RunFolderError(
                    f"The run in {str(folder.location)!r} was started with a task instance, which is not saved. "
                    "Pass the task again with result.model(task=...)."
                )
            if not task.pickled and os.path.isdir(begun_in := folder.origin().surroundings.folder):
                at_end.enter_context(contextlib.chdir(begun_in))  # the task's paths are relative to that folder
            task = load_task(task)
        follow_run(task, folder.config())
        workload = earlier_pattern(folder).workload
        if workload.has_private_data:
            mark_private(task)
        position = loaded.meta.get("sampler", {})
        total_steps = folder.origin().record.steps or loaded.step
        total_epochs = workload.total_epochs(total_steps, position.get("num_examples"), folder.config())
        set_progress(task, is_training=False, step=0, epoch=0, total_steps=total_steps, total_epochs=total_epochs)
        call_data(task, seed)
        seed_model(seed)
        model = task.model()

    # The model may keep the progress, which the task's next model must not change.
    epoch = loaded.step if workload.has_rounds else position.get("epoch", 0)
    set_progress(task, is_training=False, step=loaded.step, epoch=epoch)
    del vars(task)[PROGRESS_ATTR]
    return model


def best_of(folder: RunFolder) -> Best | None:
    """Return the run's best evaluation so far, or None if it has none."""
    for path in reversed(current_checkpoints(folder.stored_checkpoints)):
        with contextlib.suppress(CheckpointError):
            return Scores.saved_in(checkpoint.read_manifest(path).meta).best
    return None


def best_step(folder: RunFolder) -> int:
    """Return the step of the best checkpoint. Raises CheckpointError if there is none."""
    if (best := best_of(folder)) is not None:
        return best.step
    metric = folder.config().keep_best
    why = f"no evaluation has produced a finite {metric} yet" if metric else "it was trained without --keep-best METRIC"
    raise CheckpointError(
        f"The run {str(folder.location)!r} has no best checkpoint, because {why}. Omit --best (best=True in Python) to "
        "use the latest checkpoint."
    )


def check_model_complete(folder: RunFolder) -> None:
    """Raise Incompatible if the run's pattern does not produce a standalone model."""
    config = folder.config()
    stand_in = folder.origin().stand_in if is_reference(config.pattern) else {}
    pattern = registry.build_without_import(config.pattern, config.pattern_options, stand_in)
    why = "" if pattern is None else pattern.recovery.why_model_incomplete
    if why:
        raise Incompatible(f"The run {str(folder.location)!r} does not produce a complete model: {why}.")


def pick_checkpoint(folder: RunFolder, step: int | None) -> tuple[Checkpoint, list[str]]:
    """Load the latest intact checkpoint, or the one saved at ``step``, without its per-process state.

    Returns the checkpoint, and the reason for each damaged checkpoint that was skipped. The tensors of the model and
    the optimizer stay on disk, as ``StoredTensor`` objects.
    """
    paths = checkpoint.list_checkpoints(folder.stored_checkpoints)
    if not paths:
        when = "every --save-every steps, when it is stopped, and at the end"
        if folder.config().cluster == SCRIPT:
            when = "when its script calls run.save()"
        raise CheckpointError(f"The run {str(folder.location)!r} has no checkpoint yet. It saves one {when}.")
    if step is not None:
        steps = {checkpoint.step_of(path): path for path in paths}  # if a step has two checkpoints, the later one wins
        if step not in steps:
            have = ", ".join(map(str, steps))
            raise CheckpointError(
                f"The run {str(folder.location)!r} has no checkpoint for step {step}. Available steps: {have}."
            )
        return checkpoint.load(steps[step], only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE), []
    loaded, skipped = checkpoint.newest_good(
        folder.stored_checkpoints, only=(COMMON_PART,), lazy=checkpoint.LARGE_STATE
    )
    if loaded is None:
        raise CheckpointError(f"{str(folder.location)!r} has no intact checkpoint: {'; '.join(skipped)}")
    return loaded, skipped


def model_of(loaded: Checkpoint) -> dict[str, Any]:
    """Read the model's state dict into memory."""
    return dict(checkpoint.materialize(stored_model(loaded)))
