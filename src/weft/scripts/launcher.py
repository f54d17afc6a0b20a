"""The implementation of ``weft launch``, which runs a script on several workers without importing torch itself."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import msgspec

from weft.clusters import under_torchrun
from weft.config import RunFolder
from weft.driver import validation
from weft.errors import ConfigError, Incompatible
from weft.resilience.checkpoint import list_checkpoints
from weft.scripts.equivalence.launch import check_equivalence
from weft.scripts.processes import run_workers
from weft.scripts.request import PATTERN, Request, make_config, open_folder, request_from_environment, say


def launch(
    command: Sequence[str],
    request: Request,
    workers: int,
    threads: int | None,
    is_module: bool,
    checked_steps: int = 0,
    tolerance: float | None = None,
) -> None:
    """Run a script on ``workers`` local processes.

    Args:
        command: The script and its arguments.
        checked_steps: The number of steps to compare with a single process before training, or 0 to skip the check.
    """
    if under_torchrun():
        raise ConfigError(
            "`weft launch` starts its own workers, but another launcher has started this process. Pass the script to "
            "torchrun or srun directly, and select its pattern with an environment variable, such as "
            f'{PATTERN}="localsgd every=10".'
        )
    if not is_module and not Path(command[0]).is_file():
        raise ConfigError(
            f"There is no script {command[0]!r}. Pass a Python file, or -m and a module name. To train a weft.Task, "
            "use `weft run`."
        )
    request = request.merged(request_from_environment(os.environ), "the environment")
    config = make_config(request, command, workers)
    validation.check(msgspec.structs.replace(config, check_equivalence=checked_steps, tolerance=tolerance))
    if checked_steps and workers == 1:
        raise Incompatible("--check-equivalence compares several workers with a single process. Add --workers 2.")
    arguments = [*["-m"] * is_module, *command]
    environment = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS") if threads else (), str(threads))
    folder = open_folder(request.run_dir, config)
    with folder.locked():
        try:
            is_verified = False
            if list_checkpoints(folder.checkpoints):
                if checked_steps:
                    say("This run resumes from a checkpoint, so the equivalence check is not repeated.")
            elif checked_steps:
                is_verified = check_equivalence(arguments, request, workers, environment, checked_steps, tolerance)
            elif workers > 1:
                say("This launch is not checked against a single process. To check it, add --check-equivalence.")
            notes = run_workers(arguments, request, workers, folder, environment, is_verified=is_verified)
        finally:
            if not RunFolder.holds_run(folder.path):
                folder.remove_if_unused()
    if not any(note.prepared for note in notes) and not {"-h", "--help"} & {*command}:
        raise ConfigError(
            f"{command[0]} did not prepare a model, so each worker ran it independently. Add `run = weft.attach()` "
            "and `model, optimizer, loader = run.prepare(model, optimizer, loader)`. See docs/scripts.md."
        )
