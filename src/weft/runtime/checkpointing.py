"""Saving and loading of checkpoints in a worker or server process."""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

import msgspec

from weft import events
from weft.comm.link import Link, all_gather_object
from weft.config import CHECKPOINTS, COMMON_PART, Config, part_of
from weft.driver.supervision.job import AttemptStart, Job
from weft.errors import CheckpointError
from weft.patterns import registry
from weft.patterns.base import Pattern, dropped_state
from weft.patterns.checkpoint_conversion import drop_extra_state
from weft.patterns.context import Resume, SafePoint
from weft.resilience import checkpoint
from weft.resilience.scoreboard import SCORES, Best, Scores
from weft.runtime.reporter import Reporter


def saving_pattern(path: Path, meta: Mapping[str, Any]) -> Pattern:
    """Return the pattern that saved a checkpoint. Raise CheckpointError if the checkpoint lacks its options."""
    if "pattern_options" not in meta:
        raise CheckpointError(
            f"Checkpoint {path} is from an older version of Weft and does not record its pattern's options. Resume "
            "with the version of Weft that saved it."
        )
    return registry.build(meta["pattern"], meta["pattern_options"])


def load_checkpoint(path: Path, pattern: Pattern, config: Config, rank: int) -> Resume:
    """Load this rank's state from a checkpoint of any pattern and world size."""
    manifest = checkpoint.read_manifest(path)
    saved = saving_pattern(path, manifest.meta)
    lost = [kept.kind for kept in dropped_state(saved, manifest.world, pattern, config.workers)]
    own = pattern.recovery.writer_for(rank)
    alike = manifest.world == config.workers and not lost and saved.recovery.writer_for(rank) == own
    found = checkpoint.load(path, only=(COMMON_PART, part_of(own)) if alike else None)
    parts = cast(Any, found.parts)
    return Resume(found.step, found.world, drop_extra_state(parts, lost) if lost else parts, found.meta)


def joiner_resume(begun: AttemptStart) -> Resume | None:
    """Return the data position at which a worker starts when it joins a run that was resumed from a checkpoint.

    The result holds no other state, because such a worker may have no access to the checkpoint and needs nothing else
    from it. Return None if there is no saved data position.
    """
    if begun.sampler is None:
        return None
    return Resume(begun.step, 0, {COMMON_PART: {}}, {"sampler": begun.sampler})


def save(
    point: SafePoint, reporter: Reporter, job: Job, link: Link, scores: Scores, also_kept: Best | None = None
) -> None:
    """Save a checkpoint. All processes call this together.

    The leader writes the common state. If other ranks have local state, each writes its own part.
    """
    root, config, begun = Path(job.run_dir) / CHECKPOINTS, job.config, time.perf_counter()
    parts = point.parts()
    meta = {
        **point.meta(),
        "step": point.version,
        "pattern": config.pattern,
        "pattern_options": config.pattern_options,
        "seed": config.seed,
        "events": events.VERSION,
    }
    if scores.step:
        meta[SCORES] = msgspec.to_builtins(scores)
    world = config.workers if point.link is None else point.link.world if point.joint else 1
    known: dict[str, Any] = {"step": point.version, "world": world, "meta": meta, "keep": config.keep}
    known["spare"] = [best.step for best in (scores.best, also_kept) if best is not None]
    try:
        if point.joint:
            saved = save_jointly(root, parts, link, known)
        elif reporter.leads:
            saved = checkpoint.save(root, parts, **known)
        else:
            return
    except CheckpointError as error:
        reporter.send("warning", text=str(error))
        raise
    if saved is not None:
        reporter.send("saved", path=str(saved.path), seconds=time.perf_counter() - begun, bytes=saved.bytes)


def save_jointly(
    root: Path, parts: Mapping[str, checkpoint.State], link: Link, known: dict[str, Any]
) -> checkpoint.Saved | None:
    """Save a checkpoint to which several ranks write. The ranks must share a file system.

    Rank 0 creates and commits the checkpoint and returns the result, while the other ranks return None. If a write
    fails, every rank raises a CheckpointError that names the failed rank.
    """
    staging = ""
    if link.rank == 0:
        staging = str(checkpoint.begin(root, known["step"]))
    staging = all_gather_object(link, staging)[0]
    reply: dict[str, Any] = {"parts": [], "error": ""}
    try:
        reply["parts"] = [msgspec.to_builtins(checkpoint.write_part(Path(staging), n, s)) for n, s in parts.items()]
    except CheckpointError as error:
        reply["error"] = f"Worker {link.rank}: {error.message}"
    replies = all_gather_object(link, reply)
    try:
        if wrong := [r["error"] for r in replies if r["error"]]:
            raise CheckpointError("; ".join(wrong))
        if link.rank:
            return None
        written = [msgspec.convert(p, checkpoint.Part) for r in replies for p in r["parts"]]
        return checkpoint.commit(Path(staging), written, **known)
    except BaseException:
        if link.rank == 0:
            shutil.rmtree(staging, ignore_errors=True)
        raise
