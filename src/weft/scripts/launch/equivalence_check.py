"""Launches the two trial runs of the equivalence check. This module does not import torch."""

from __future__ import annotations

import tempfile
from pathlib import Path

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.errors import Incompatible, Interrupted, MemberFailed, NotEquivalent
from weft.scripts import file_guard
from weft.scripts.launch.console import own_streams, write
from weft.scripts.launch.supervisor import OutputSinks, open_session, supervise_script
from weft.scripts.script_log import Warnings
from weft.scripts.spec import ScriptRequest, ScriptSpec, TrialSettings, say
from weft.storage.run_folder import RunFolder

#: Trials disable trackers and compilation, and use full float32 precision on GPUs.
ENVIRONMENT = {"WANDB_MODE": "disabled", "TORCHDYNAMO_DISABLE": "1", "NVIDIA_TF32_OVERRIDE": "0"}


def check_equivalence(spec: ScriptSpec, steps: int, tolerance: float | None, interrupts: Interrupts) -> bool:
    """Run the script's first steps in a single process and on several workers, and print the verdict.

    Args:
        tolerance: The largest relative difference of the gradients, or None to choose it by dtype.

    Returns:
        True if the gradients agree, and False if the script's randomness makes the check inconclusive.

    Raises:
        NotEquivalent: If they differ.
    """
    say(
        f"Checking equivalence: the script runs twice for {steps} step(s), in a single process and on {spec.workers} "
        "workers. Its changes to files through Python or torch.save() are undone. Other side effects happen each "
        "time."
    )
    with tempfile.TemporaryDirectory(prefix="weft-check-") as scratch:
        for world in (1, spec.workers):
            settings = TrialSettings(
                tape=scratch, steps=steps, tolerance=tolerance, journal=f"{scratch}/journal-{world}"
            )
            verdict = run_trial(msgspec.structs.replace(spec, workers=world), settings, interrupts)
    say(verdict)
    return verdict.startswith("equal")


def run_trial(spec: ScriptSpec, settings: TrialSettings, interrupts: Interrupts) -> str:
    """Run the script's first steps on this machine, undo its file changes, and return the verdict.

    Trials always use ``allreduce``, because the check tests the script and not the pattern.
    """
    world = spec.workers
    journal = Path(settings.journal)
    folder = RunFolder.create(Path(settings.tape, f"run-{world}"))
    journal.mkdir()
    plain = ScriptRequest(pattern="allreduce", run_dir=str(folder.path), deadline_s=spec.request.deadline_s)
    spec = msgspec.structs.replace(
        spec, request=plain, restarts=0, recovers=False, environment=ENVIRONMENT, trial=settings
    )
    sinks = OutputSinks(Warnings(), lambda printed: write(2, printed.data), own_streams())  # stdout is for the real run
    try:
        with open_session(spec, runs_trials=True, shares_stdin=True) as session:
            _, notes = supervise_script(spec, folder, session, sinks, interrupts)
    except Interrupted:
        raise Interrupted("Stopped during the equivalence check.") from None
    except MemberFailed as error:
        where = "in a single process" if world == 1 else f"on {world} workers"
        message = f"The script failed {where} during the equivalence check: {error.cause}"
        raise MemberFailed(message, member=error.member, cause=error.cause, traceback=error.traceback) from None
    except NotEquivalent as error:
        raise NotEquivalent(f"{error.message}\nNothing was trained.") from None
    finally:
        file_guard.undo(journal)
    if not (verdict := str(notes.get("verdict", ""))):
        raise Incompatible(
            "--check-equivalence has nothing to compare, because the script ended without passing a model to "
            "run.prepare. See docs/attach.md."
        )
    return verdict
