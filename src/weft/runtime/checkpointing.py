"""Saving and loading of checkpoints in a worker or server process."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

import msgspec

from weft import events
from weft.clusters.agents.remote_storage import RemoteSlot
from weft.clusters.gateway import GatewayClient
from weft.comm.link import Link, SoloLink, all_gather_object
from weft.config import COMMON_PART, part_of
from weft.errors import CheckpointError
from weft.job.spec import AttemptStart, Job
from weft.patterns import registry
from weft.patterns.base import Pattern, dropped_state
from weft.patterns.checkpoint_conversion import drop_extra_state
from weft.patterns.context import Resume, SafePoint
from weft.resilience import checkpoint
from weft.resilience.checkpoint.in_memory import EncodedParts, load_snapshot
from weft.resilience.checkpoint.state import encode_meta
from weft.resilience.checkpoint_copies import is_disk_error, write_snapshot
from weft.resilience.intervals import SaveTimer
from weft.resilience.scoreboard import SCORES, Best, Scores
from weft.resilience.snapshots import DATA_OFFSET, Slot, Snapshot, SnapshotPart, claim_slot, open_slots
from weft.runtime.reporter import Reporter
from weft.storage.run_folder import CHECKPOINTS

Parts = Mapping[str, checkpoint.State]


def saving_pattern(path: Path, meta: Mapping[str, Any]) -> Pattern:
    """Return the pattern that saved a checkpoint. Raise CheckpointError if the checkpoint lacks its options."""
    if "pattern_options" not in meta:
        raise CheckpointError(
            f"Checkpoint {path} is from an older version of Weft and does not record its pattern's options. Resume "
            "with the version of Weft that saved it."
        )
    return registry.build(meta["pattern"], meta["pattern_options"])


def open_slot(job: Job, path: str) -> Slot:
    if not job.gateway:
        return Slot(path)
    call = GatewayClient(job.gateway)
    return RemoteSlot(call, job.slots.index(path), path, on_close=call.close)


def load_checkpoint(job: Job, pattern: Pattern, rank: int) -> Resume:
    """Load this rank's state from the job's snapshot or checkpoint, which may be of any pattern and world size."""
    path, config = Path(job.resume_from), job.config
    load, slot = partial(checkpoint.load, path), job.resume_from if job.resume_from in job.slots else ""
    if job.is_spread and not slot:  # a respawned process is given the latest checkpoint, which was a snapshot first
        with open_slots(job.slots, partial(open_slot, job)) as slots:
            slot = slots[-1].path
    if slot:
        load = partial(load_snapshot, slot, open_slot=partial(open_slot, job))
    manifest = load(only=())
    saved = saving_pattern(path, manifest.meta)
    lost = [kept.kind for kept in dropped_state(saved, manifest.world, pattern, config.workers)]
    own = pattern.recovery.writer_for(rank)
    alike = manifest.world == config.workers and not lost and saved.recovery.writer_for(rank) == own
    found = load(only=(COMMON_PART, part_of(own)) if alike else None)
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


class Saver:
    """Saves checkpoints and snapshots. All processes call its methods together.

    The leader writes the common state. If other ranks have local state, each writes its own part.
    """

    def __init__(self, job: Job, reporter: Reporter) -> None:
        self.job, self.reporter = job, reporter
        self.timer = SaveTimer(job.saving.nbytes, job.saving.in_memory, job.mtbf_s) if job.saving.is_adaptive else None
        self.links: list[Link] = []  # all of this process's links
        self._has_warned = False  # about the disk, since it last worked

    def is_snapshot_due(self) -> bool:
        """Return True on the leader if it is time for an adaptive save. The exchange tells the other ranks."""
        return self.timer is not None and self.reporter.leads and self.timer.is_due()

    def save(
        self, point: SafePoint, link: Link, scores: Scores, also_kept: Best | None = None, is_last: bool = False
    ) -> bool:
        """Write a checkpoint to disk. On the leader, return False if the disk failed.

        Training then continues with a warning. If the checkpoint ``is_last`` in the run, it becomes a snapshot that the
        launcher keeps trying to write. CheckpointError is raised if that is not possible either.
        """
        parts, known = point.parts(), self._describe(point, scores, also_kept)
        error = self._save_to_disk(point, link, parts, known, share_outcome=is_last)
        if error is None or not is_last or self.job.is_spread:
            return error is None or is_last
        if not self._save_to_memory(point, link, parts, known, is_required=True):
            raise error
        return True

    def snapshot(self, point: SafePoint, link: Link, scores: Scores) -> None:
        """Take an adaptive save: a snapshot, or a checkpoint if there is no memory for one."""
        assert self.timer is not None
        sent = [(each.traffic, each.traffic.bytes_sent) for each in self.links]
        begun, parts, known = time.perf_counter(), point.parts(), self._describe(point, scores)
        if self.timer.in_memory:
            is_saved = self._save_to_memory(point, link, parts, known)
        else:
            is_saved = self._save_to_disk(point, link, parts, known) is None
        for traffic, before in sent:  # otherwise the bytes that a run reports would depend on timing
            traffic.bytes_sent = before
        self.timer.record(time.perf_counter() - begun if is_saved else None)

    def _describe(self, point: SafePoint, scores: Scores, also_kept: Best | None = None) -> dict[str, Any]:
        config = self.job.config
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
        spare = [best.step for best in (scores.best, also_kept) if best is not None]
        return {"step": point.version, "world": world, "meta": meta, "spare": spare}

    def _save_to_disk(
        self, point: SafePoint, link: Link, parts: Parts, known: dict[str, Any], share_outcome: bool = False
    ) -> CheckpointError | None:
        """Write a checkpoint, and return the error if the disk failed. Other errors are raised."""
        root, begun = Path(self.job.run_dir) / CHECKPOINTS, time.perf_counter()
        keep, saved = self.job.config.keep, None

        def publish(slot: Slot, snapshot: Snapshot) -> None:
            nonlocal saved
            saved = slot.publish(keep) if isinstance(slot, RemoteSlot) else write_snapshot(slot, snapshot, root, keep)

        try:
            if self.job.is_spread:
                self._save_to_memory(point, link, parts, known, share_outcome, publish)
            elif point.joint:
                saved = save_jointly(root, parts, link, known | {"keep": keep}, share_outcome)
            elif self.reporter.leads:
                saved = checkpoint.save(root, parts, **known, keep=keep)
        except CheckpointError as error:
            if not is_disk_error(error):
                self.reporter.send("warning", text=error.message)
                raise
            if self.reporter.leads and not self._has_warned:
                self.reporter.send("warning", text=f"{error.message} Earlier checkpoints are intact.")
            self._has_warned = True
            return error
        self._has_warned = False
        if saved is not None:
            self.reporter.send("saved", path=str(saved.path), seconds=time.perf_counter() - begun, bytes=saved.bytes)
        return None

    def _save_to_memory(
        self,
        point: SafePoint,
        link: Link,
        parts: Parts,
        known: dict[str, Any],
        is_required: bool = False,
        publish: Callable[[Slot, Snapshot], None] | None = None,
    ) -> bool:
        """Write a snapshot. Return False if the launcher is still reading the slots, or if writing failed.

        The leader then passes the snapshot to ``publish``. If that is given, a failure raises CheckpointError.
        """
        job, leads = self.job, self.reporter.leads
        if not (point.joint or leads) or not (job.saving.in_memory or publish):
            return False
        link, encoded = link if point.joint else SoloLink(), EncodedParts(parts)
        with contextlib.ExitStack() as stack:
            path, sequence, problem = "", 0, ""
            try:
                if leads:
                    slots = stack.enter_context(open_slots(job.slots, partial(open_slot, job)))
                    sequence = slots[-1].sequence + 1
                    path = claim_slot(slots, job.config.deadline_s / 2 if is_required or publish else 0)
            except OSError as error:
                problem = str(error.strerror)
            offers = all_gather_object(link, [path, encoded.nbytes])
            written: list[SnapshotPart] = []
            try:
                if path := "".join(offered for offered, _ in offers):
                    slot = stack.enter_context(contextlib.closing(open_slot(job, path)))
                    written = encoded.write(slot, DATA_OFFSET + sum(nbytes for _, nbytes in offers[: link.rank]))
            except OSError as error:
                problem = str(error.strerror)
            replies = all_gather_object(link, [problem, written]) if point.joint else [[problem, written]]
            problem = next((str(text) for text, _ in replies if text), "")
            if publish and (problem or not path):
                text = f"Cannot hand the state of step {point.version} to the launcher: {problem or 'it is busy'}."
                raise CheckpointError(text) from (None if is_required else OSError())
            if problem:
                self._stop_using_memory(problem)
            elif leads and path:
                everything = [part for _, own in replies for part in own]
                described = known | {"meta": encode_meta(known["meta"]), "is_required": is_required}
                snapshot = Snapshot(
                    parts=msgspec.convert(everything, list[SnapshotPart], from_attributes=True), **described
                )
                slot.commit(snapshot, sequence)
                if publish:
                    publish(slot, snapshot)
            return bool(path) and not problem

    def _stop_using_memory(self, why: str) -> None:
        if self.timer is not None:
            self.timer = SaveTimer(self.job.saving.nbytes, in_memory=False)
        if self.reporter.leads:
            self.reporter.send("warning", text=f"Cannot keep a snapshot in memory: {why}. Saving to disk instead.")


def save_jointly(
    root: Path, parts: Parts, link: Link, known: dict[str, Any], share_outcome: bool = False
) -> checkpoint.Saved | None:
    """Save a checkpoint to which several ranks write. The ranks must share a file system.

    Rank 0 creates and commits the checkpoint and returns the result, while the other ranks return None. If a write
    fails, every rank raises a CheckpointError that names the failed rank. Only with ``share_outcome`` do the other
    ranks also learn of a failed commit.
    """

    def together(work: Callable[[], Any]) -> list[Any]:
        try:
            reply = [work(), "", True]
        except CheckpointError as error:
            reply = [None, f"Worker {link.rank}: {error.message}", is_disk_error(error)]
        results, errors, by_disk = zip(*all_gather_object(link, reply), strict=True)
        if any(errors):
            raise CheckpointError("; ".join(filter(None, errors))) from (OSError() if all(by_disk) else None)
        return list(results)

    staging = Path(together(lambda: str(checkpoint.begin(root, known["step"])) if link.rank == 0 else "")[0])
    saved: list[checkpoint.Saved] = []
    try:
        replies = together(lambda: [checkpoint.write_part(staging, name, state) for name, state in parts.items()])

        def commit() -> None:
            if link.rank == 0:
                written = msgspec.convert([part for own in replies for part in own], list[checkpoint.Part])
                saved.append(checkpoint.commit(staging, written, **known))

        together(commit) if share_outcome else commit()
    except BaseException:
        if link.rank == 0:
            shutil.rmtree(staging, ignore_errors=True)
        raise
    return next(iter(saved), None)
