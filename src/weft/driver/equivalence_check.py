"""`--check-equivalence`: verify before training that the first steps match those of a single process.

Temporary workers with the run's layout take the steps, and rank 0 writes the full gradients and parameters to the run
folder. A single process then computes the same global batches in a plain loop and compares both
(``weft.runtime.equivalence``). The files are deleted afterwards.
"""

from __future__ import annotations

import dataclasses
import math
import shutil
from pathlib import Path

import msgspec

from weft.clusters.base import Session
from weft.clusters.temporary_workers import call, call_all
from weft.driver.planning.prepare import Prepared
from weft.errors import MemberFailed, NotEquivalent, RunFolderError
from weft.job.equivalence_plan import GRADIENTS, EquivalenceRequest, loop_of, microbatches_of
from weft.job.equivalence_result import CheckedRun, Equivalence, failure_message
from weft.report.exporters import Observer
from weft.storage.run_folder import EQUIVALENCE, RunFolder
from weft.utils.formatting import format_bytes
from weft.utils.status import report_status


def check(prepared: Prepared, folder: RunFolder, session: Session, observer: Observer) -> Equivalence:
    """Run the equivalence check. Raises NotEquivalent, MemberFailed or TaskError.

    If a worker fails, the steps it completed are still compared, because a wrong gradient may be the cause.
    """
    facts = prepared.facts
    config = msgspec.structs.replace(prepared.config, faults=[], balance="none", trace=False)
    loop = loop_of(prepared.pattern, microbatches_of(prepared.pattern, facts))
    place = folder.path / EQUIVALENCE
    request = EquivalenceRequest(
        config=config,
        facts=facts,
        total_steps=prepared.total_steps,
        steps=config.check_equivalence,
        loop=loop,
        folder=str(place),
    )
    report_status("Comparing the first steps with a single process")
    lost: MemberFailed | None = None
    try:
        # NumPy has no bfloat16, so such tensors are saved in float32.
        nbytes = sum(p.nbytes * (2 if p.dtype == "bfloat16" else 1) for p in facts.model.params if p.trainable)
        make_room(place, 2 * request.steps * nbytes)
        links = [dataclasses.replace(link, port=0) for link in prepared.links]
        try:
            call_all(
                session,
                observer,
                "weft.runtime.equivalence.recorded_steps:take_steps",
                msgspec.to_builtins(request),
                links,
                on_message=lambda _: None,
                doing="during the equivalence check",
                silence_s=math.inf,  # no timeout: the model may be slow, and the user can interrupt
            )
        except MemberFailed as error:
            lost = error
            kept = len(list(place.glob(f"{GRADIENTS}-*.json")))
            if not kept:
                raise
            request = msgspec.structs.replace(request, steps=kept)
        reply = call(
            session,
            observer,
            "weft.runtime.equivalence.comparison:compare",
            msgspec.to_builtins(request),
            doing="in a single process, on the global batch",
            who="reference",
        )
    except BaseException:
        session.kill()  # stop all writers before the folder is removed
        raise
    finally:
        shutil.rmtree(place, ignore_errors=True)
    equivalence = msgspec.convert(reply["found"], Equivalence, strict=False)
    if not equivalence.holds:
        message = failure_message(equivalence, CheckedRun(facts, prepared.pattern.workload, config.workers))
        raise NotEquivalent(message, parameter=equivalence.parameter) from lost
    if lost is not None:
        raise lost
    return equivalence


def make_room(place: Path, nbytes: int) -> None:
    """Create an empty folder for the recorded steps, and check that the disk has ``nbytes`` free."""
    try:
        shutil.rmtree(place, ignore_errors=True)  # left over from a check that was killed
        place.mkdir()
        free = shutil.disk_usage(place).free
    except OSError as error:
        raise RunFolderError(f"Cannot write {str(place)!r}: {error.strerror}. Choose a writable --run-dir.") from error
    if free < nbytes:
        raise RunFolderError(
            f"The equivalence check needs {format_bytes(nbytes)} of disk space in {str(place)!r}, but "
            f"only {format_bytes(free)} are free. Compare fewer steps (--check-equivalence=1), or choose another "
            "--run-dir."
        )
