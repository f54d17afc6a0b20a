"""Finds the checkpoint to resume from, and describes what has changed since it was saved."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.base import Session
from weft.clusters.temporary_workers import call
from weft.config import Config, short_name
from weft.engine.pattern import Pattern, dropped_state
from weft.errors import CheckpointError, Incompatible
from weft.events import Event
from weft.patterns import registry
from weft.report.exporters import Observer
from weft.resilience.bucket_checkpoints import download_checkpoints
from weft.resilience.inventory import abandon_later
from weft.storage.bucket import Location
from weft.storage.run_folder import CHECKPOINTS, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import counted
from weft.utils.run_origin import HASH_SEED, Sample, differing
from weft.utils.status import report_status


class NewestCheckpoint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A summary of the checkpoint to resume from.

    ``world``, ``pattern`` and ``pattern_options`` describe the run that saved it. ``model`` maps tensor names to
    shapes, and ``sampler`` holds the position in the data.
    """

    path: str
    step: int
    world: int
    pattern: str
    pattern_options: dict[str, Any]
    model: dict[str, tuple[int, ...]]
    dtypes: dict[str, str] = {}  # of the tensors in ``model``
    sampler: dict[str, Any] | None = None
    task_version: str = ""  # see ``RunRecord.task_version``
    libraries: dict[str, str] = {}  # see ``library_versions``
    lr: float | None = None  # of the first parameter group
    trained_tensors: int = 0  # in all parameter groups
    revision: int = 0  # the number of ``Origin.revisions`` that it includes
    stand_in: dict[str, Any] = {}  # see ``Origin.stand_in``

    def saving_pattern(self) -> Pattern:
        return registry.build_earlier(self.pattern, self.pattern_options, self.stand_in)


def summary_of(path: str, step: int, world: int, meta: Mapping[str, Any]) -> NewestCheckpoint:
    """Summarize a checkpoint or snapshot of the current run, whose model needs no check."""
    saved = {key: meta.get(key) for key in ("pattern", "pattern_options", "sampler")}
    saved["stand_in"] = meta.get("stand_in", {})
    return msgspec.convert({"path": path, "step": step, "world": world, "model": {}, **saved}, NewestCheckpoint)


def checkpoint_roots(folder: RunFolder, config: Config) -> list[Path]:
    return [folder.checkpoints, *([Path(config.copy_folder) / CHECKPOINTS] if config.copy_folder else [])]


def skipped_warning(reason: str) -> str:
    return with_page(f"Skipped a checkpoint that cannot be loaded: {reason}", "resume")


def find_checkpoint(session: Session, folder: RunFolder, config: Config, observer: Observer) -> NewestCheckpoint | None:
    """Return the latest intact checkpoint in the run or its copy, or None. Damaged ones are skipped with a warning."""
    report_status("Finding the latest checkpoint")
    skipped = [why for claim in folder.claims for why in download_checkpoints(claim, folder.checkpoints)]
    payload = {"roots": [str(root) for root in checkpoint_roots(folder, config)]}
    reply = call(session, observer, "weft.runtime.main:find_checkpoint", payload, "while reading its checkpoints")
    skipped = list(dict.fromkeys(skipped + reply.pop("skipped")))
    for reason in skipped:
        observer.on_event(Event(kind="warning", role="driver", values={"text": skipped_warning(reason)}))
    if "path" in reply:
        roots: list[Location] = [*checkpoint_roots(folder, config)]
        if skipped:
            roots += [claim.url / CHECKPOINTS for claim in folder.claims]
        for root in roots:
            abandon_later(root, Path(reply["path"]))
        return msgspec.convert(reply, NewestCheckpoint, strict=False)
    if skipped:
        raise CheckpointError(f"{str(folder.location)!r} has no intact checkpoint: {'; '.join(skipped)}")
    return None


def check_pattern_switch(checkpoint: NewestCheckpoint, now: Pattern) -> None:
    saved = checkpoint.saving_pattern()
    if saved.workload.has_rounds != now.workload.has_rounds:
        saved_unit, new_unit = ("rounds", "steps") if saved.workload.has_rounds else ("steps", "rounds")
        raise Incompatible(
            f"The run cannot be resumed with {now.name!r}, which counts progress in {new_unit}, because its checkpoint "
            f"counts {saved_unit}. Resume it with {checkpoint.pattern!r}, or start a new run from it with --init-from."
        )


def resume_notes(checkpoint: NewestCheckpoint, config: Config) -> list[str]:
    """Return a note for the plan if the run resumes with a different pattern or number of workers.

    The note also describes any checkpoint state that has to be dropped. The list is empty if there is nothing to
    report.
    """
    saved = checkpoint.saving_pattern()
    now = registry.pattern_of(config)
    lost = [kept.otherwise for kept in dropped_state(saved, checkpoint.world, now, config.workers) if kept.otherwise]
    if not lost and (checkpoint.pattern, checkpoint.world) == (config.pattern, config.workers):
        return []
    of = f"step {checkpoint.step} of {short_name(checkpoint.pattern)} with {counted(checkpoint.world, 'worker')}"
    return ["; ".join([f"Resuming from {of}", *lost]) + "."]


def changed_data_warning(then: Sequence[Sample], now: Sequence[Sample], cluster: str) -> str:
    """Return a warning if the task's data has changed since the run started, or "" otherwise."""
    others, compared = differing(then, now)
    if not others:
        return ""
    text = f"data() returns different examples than when the run started ({others} of {compared} compared)."
    return with_page(f"{text} {changed_data_advice(cluster)}", "resume")


def changed_data_advice(cluster: str) -> str:
    if cluster == "inprocess":
        return (
            "If words or labels are numbered in the order of a set, they differ in each Python process unless it is "
            f"started with {HASH_SEED}=0."
        )
    return (
        "Check whether its code, a file or an option changed, or whether it depends on the order of a directory "
        "listing."
    )
