"""The conditions under which a finished run may be resumed to train longer."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from weft.config import Config
from weft.errors import RunFolderError
from weft.job.pattern_references import earlier_pattern
from weft.storage.bucket_run import holds_run
from weft.storage.run_folder import FINISHED, RESULT, RunFolder, finished_steps


def check_extension(folder: RunFolder, settings: Mapping[str, Any], has_pattern_options: bool) -> None:
    """Raise RunFolderError if the run cannot be extended with ``settings``. This check needs no preflight."""
    config = folder.config()
    result = folder.result()
    has_length = "steps" in settings or "epochs" in settings
    if earlier_pattern(folder).workload.has_private_data and (result or has_length):
        state = "has finished, and " if result else ""
        raise RunFolderError(
            f"The run in {str(folder.location)!r} {state}cannot be extended, because its differential privacy budget "
            "was divided among the rounds that were planned. Start a new run, which spends a new budget."
        )
    if result is None:
        return
    keeps_criterion = settings.get("stop_early", config.stop_early) == config.stop_early
    if result.get("ended_early") and keeps_criterion and config.stop_early != "":
        raise RunFolderError(
            f"The run in {str(folder.location)!r} has finished early: {result['ended_early']}. To continue it, pass "
            "--stop-early with more patience, or --stop-early '' to turn it off."
        )
    if not (has_length or has_pattern_options or "stop_early" in settings):
        check_longer(folder, result["steps"])


def check_longer(folder: RunFolder, total_steps: int) -> None:
    """Raise RunFolderError if the run has finished, unless ``total_steps`` gives it more steps."""
    result = folder.result()
    if result is not None and total_steps <= result["steps"]:
        option = "-o rounds=" if folder.config().pattern_options.get("rounds") else "--steps or --epochs"
        raise RunFolderError(
            f"The run in {str(folder.location)!r} has finished (step {result['steps']}), so there is nothing to "
            f"resume. To extend it, pass a larger total with {option}."
        )


def reopen(folder: RunFolder, config: Config, resumed_at: int) -> None:
    """Mark the run as unfinished in all places that store it, after protecting the models with which it finished."""
    result = folder.result()
    if result is None:
        return

    # A checkpoint after ``resumed_at`` is lost, and the run may save another model at its step.
    protect(folder, config, [step for step in (result["steps"], result.get("best_step", 0)) if step <= resumed_at])
    for claim in folder.claims:
        (claim.url / RESULT).unlink()
    if config.copy_folder:
        Path(config.copy_folder, RESULT).unlink(missing_ok=True)
    (folder.path / RESULT).unlink()


def protect(folder: RunFolder, config: Config, steps: list[int]) -> None:
    """Protect the checkpoints of ``steps`` from --keep, in all places that store the run. Step 0 has none."""
    folder.keep_finished(*filter(None, steps))
    for claim in folder.claims:
        if holds_run(claim.url):
            (claim.url / FINISHED).write_bytes((folder.path / FINISHED).read_bytes())
    if config.copy_folder:
        RunFolder(Path(config.copy_folder)).keep_finished(*finished_steps(folder.path))
