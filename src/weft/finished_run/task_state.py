"""Reads a task's saved state from a run's checkpoints."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

from weft.config import COMMON_PART
from weft.engine.state.task_hooks import TASK_STATE
from weft.errors import CheckpointError, ConfigError
from weft.job.trained_model import best_step, pick_checkpoint
from weft.resilience.checkpoint import materialize
from weft.storage.run_folder import RunFolder


def task_state(run_dir: str | Path, *, step: int | None = None, best: bool = False) -> Any:
    """Read what the task's ``state_dict`` returned for a checkpoint, such as a vocabulary or a scaler.

    This needs neither the task's code nor its data, and unpickles nothing. By default, it reads the latest intact
    checkpoint, and warns about newer ones that are damaged.

    Args:
        run_dir: The run's folder or URL.
        step: Read the checkpoint of this step.
        best: Read the checkpoint kept by ``keep_best``.

    Returns:
        The state of worker 0. Its tensors are on the CPU, and have their full size even if the run has sharded them.

    Raises:
        CheckpointError: If the checkpoint is missing or damaged, or has no state of the task.
        ConfigError: If both ``step`` and ``best`` are given.

    Example:
        task = MyTask()
        task.load_state_dict(weft.task_state("runs/mine"))
        model = task.model()  # without task.data()
    """
    if best and step is not None:
        raise ConfigError(f"best=True and step={step} both select the checkpoint to read. Use only one of them.")
    folder = RunFolder.open(run_dir)
    folder.config().remember_secrets()  # the state may refer to them
    checkpoint, skipped = pick_checkpoint(folder, best_step(folder) if best else step)
    for reason in skipped:
        warnings.warn(f"Reading step {checkpoint.step}, because a newer checkpoint is damaged: {reason}", stacklevel=2)

    entry = checkpoint.parts.get(COMMON_PART, {}).get(TASK_STATE) or {}
    if "state" not in entry:
        raise CheckpointError(
            f"The run {str(folder.location)!r} has no task state at step {checkpoint.step}. A run saves it only if the "
            "task defines both state_dict and load_state_dict, and never for scripts, at real sites or under "
            "differential privacy. See docs/trained_model.md."
        )
    return materialize(entry["state"])
