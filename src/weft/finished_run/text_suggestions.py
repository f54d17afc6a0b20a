"""Text suggestions from a trained model, for `weft suggest`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from weft.errors import Incompatible
from weft.job.task_loading import load_task
from weft.job.trained_model import check_model_complete, model_of, pick_checkpoint
from weft.storage.run_folder import RunFolder


def suggester(run_dir: str | Path) -> Callable[[str], Sequence[str]]:
    """Load a run's latest intact checkpoint, and return a function that suggests continuations of a text.

    The run's task must define ``suggest(model, text)``.
    """
    folder = RunFolder.open(run_dir)
    task = load_task(folder.config().task)
    suggest = getattr(task, "suggest", None)
    if suggest is None:
        raise Incompatible(
            f"{type(task).__name__} has no method suggest(model, text), so it cannot suggest text. Use a run whose "
            "task defines this method, such as the built-in task 'keyboard'."
        )
    check_model_complete(folder)
    checkpoint, _ = pick_checkpoint(folder, None)
    model = task.model()
    model.load_state_dict(model_of(checkpoint))
    model.eval()

    def ask(text: str) -> Sequence[str]:
        with torch.no_grad():
            result: Sequence[str] = suggest(model, text)
            return result

    return ask
