"""Launches the two trial runs of the equivalence check. This module does not import torch."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from weft.config import RunFolder
from weft.errors import Incompatible, MemberFailed, NotEquivalent
from weft.scripts.equivalence import file_guard
from weft.scripts.processes import run_workers
from weft.scripts.request import Request, TrialSettings, say

#: Trials disable trackers and compilation, and use full float32 precision on GPUs.
ENVIRONMENT = {"WANDB_MODE": "disabled", "TORCHDYNAMO_DISABLE": "1", "NVIDIA_TF32_OVERRIDE": "0"}


def check_equivalence(
    arguments: Sequence[str],
    request: Request,
    workers: int,
    environment: Mapping[str, str],
    steps: int,
    tolerance: float | None,
) -> bool:
    """Run the script's first steps in a single process and on ``workers`` workers, and print the verdict.

    Args:
        arguments: The arguments of ``python`` that run the script.
        tolerance: The largest relative difference of the gradients, or None to choose it by dtype.

    Returns:
        True if the gradients agree, and False if the script's randomness makes the check inconclusive.

    Raises:
        NotEquivalent: If they differ.
    """
    say(
        f"Checking equivalence: the script runs twice for {steps} step(s), in a single process and on {workers} "
        "workers. Its changes to files through Python or torch.save() are undone. Other side effects happen each "
        "time."
    )
    with tempfile.TemporaryDirectory(prefix="weft-check-") as scratch:
        settings = TrialSettings(tape=scratch, steps=steps, tolerance=tolerance)
        for world in (1, workers):
            verdict = run_trial(arguments, request, world, {**environment, **ENVIRONMENT}, settings)
    say(verdict)
    return verdict.startswith("equal")


def run_trial(
    arguments: Sequence[str], request: Request, world: int, environment: Mapping[str, str], settings: TrialSettings
) -> str:
    """Run the script's first steps on ``world`` processes, undo its file changes, and return the verdict.

    Trials always use ``allreduce``, because the check tests the script and not the pattern.
    """
    folder = RunFolder.create(Path(settings.tape, f"run-{world}"))
    journal = Path(settings.tape, f"journal-{world}")
    journal.mkdir()
    guarded = ["-P", "-m", file_guard.__name__, str(journal), *arguments]
    plain = Request(pattern="allreduce", run_dir=str(folder.path), deadline_s=request.deadline_s)
    try:
        notes = run_workers(guarded, plain, world, folder, environment, trial=settings)
    except MemberFailed as error:
        where = "in a single process" if world == 1 else f"on {world} workers"
        message = f"The script failed {where} during the equivalence check: {error.cause}"
        raise MemberFailed(message, member=error.member, cause=error.cause, traceback=error.traceback) from None
    except NotEquivalent as error:
        raise NotEquivalent(f"{error.message}\nNothing was trained.") from None
    finally:
        file_guard.undo(journal)
    if not (verdict := next((note.verdict for note in notes if note.verdict), "")):
        raise Incompatible(
            "--check-equivalence has nothing to compare, because the script ended without passing a model to "
            "run.prepare. See docs/scripts.md."
        )
    return verdict
