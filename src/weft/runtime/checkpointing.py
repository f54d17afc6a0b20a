"""Saving of checkpoints and snapshots in a worker or server process.

Calls to the launcher pass through clusters/gateway.py to ``Snapshots.handle`` in driver/supervision/snapshots.py.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from weft import events
from weft.clusters.gateway import Call, shared_client
from weft.comm.link import Link, SoloLink, all_gather_object
from weft.engine.context import DELEGATED, SafePoint
from weft.engine.model.huggingface_meta import export_warning
from weft.engine.pattern import Pattern
from weft.errors import CheckpointError
from weft.job.spec import Job
from weft.machine.resource_limits import memory_left
from weft.patterns import registry
from weft.resilience import checkpoint
from weft.resilience.checkpoint.joint_save import retry, together, write_and_commit
from weft.resilience.checkpoint.mapped_files import MappedFiles
from weft.resilience.checkpoint.parts import FileContent
from weft.resilience.checkpoint.state import encode_meta
from weft.resilience.checkpoint.store import DryRun, save_jointly
from weft.resilience.checkpoint.writer import SLICES, Destination, PartWriter
from weft.resilience.checkpoint_copies import is_disk_error
from weft.resilience.checkpoint_files import Staging
from weft.resilience.checkpoint_folder import PROVISIONAL, is_frozen
from weft.resilience.deletion import report_deletions
from weft.resilience.intervals import DISK_WAITS, SaveTimer
from weft.resilience.scoreboard import SCORES, Best, Scores
from weft.runtime.reporter import Reporter
from weft.storage.run_folder import CHECKPOINTS
from weft.storage.stores import FileStore
from weft.utils.library_versions import LIBRARIES
from weft.utils.manual_pages import with_page
from weft.verification import Verifier

Parts = Mapping[str, checkpoint.State]


class Saver:
    """Saves checkpoints and snapshots. All processes call its methods together.

    The leader writes the common state. Each other rank writes its slices of it, and any state of its own.
    """

    def __init__(self, job: Job, pattern: Pattern, reporter: Reporter, member: int) -> None:
        assert job.facts is not None
        self.job = job
        self.stand_in = registry.stand_in_for(pattern)
        self.libraries = dict(job.facts.task.libraries)
        self.reporter = reporter
        self.member = member
        self.verifier = Verifier(reporter.send)
        self.writer = DelegatingWriter(frozen=[p.name for p in job.facts.model.params if not p.trainable])
        saving = job.saving
        # On CPUs, a mapping copies only a little faster than write(), which repays its setup for large snapshots.
        is_mapped = saving.in_memory and (saving.is_single or job.facts.machines.device == "cuda")
        self.mapped = MappedFiles() if is_mapped else None
        self.timer: SaveTimer | None = None
        if saving.is_adaptive:
            self.timer = SaveTimer(
                saving.worker_bytes, saving.in_memory, job.mtbf_s, is_single=saving.is_single, hash_s=saving.hash_s
            )
        self.links: list[Link] = []  # all of this process's links
        self._has_warned = False  # about the disk, since it last worked
        self._export_warnings = {"", *job.facts.findings.warnings}  # those that need not be sent

    def is_snapshot_due(self) -> bool:
        """Return True on the leader if it is time for an adaptive save. The exchange tells the other ranks."""
        return self.timer is not None and self.reporter.leads and self.timer.is_due()

    def save(
        self,
        point: SafePoint,
        link: Link,
        scores: Scores,
        also_kept: Best | None = None,
        is_last: bool = False,
        is_provisional: bool = False,
    ) -> bool:
        """Write a checkpoint to disk. If the disk fails, warn and return False on the leader.

        A final or best checkpoint instead becomes a snapshot, which the launcher keeps trying to write. Without the
        memory for that, the processes wait for the disk.

        Args:
            link: Connects the processes that save together.
            scores: The scores to store. Pruning keeps the checkpoint of their best step.
            also_kept: An earlier best step whose checkpoint must also stay.
            is_last: Whether this is the run's last checkpoint. CheckpointError is raised if it is lost.
            is_provisional: Whether the step is saved again after its evaluation.
        """
        parts = point.parts()
        known = self._describe(point, parts, scores, also_kept)
        if is_provisional:
            known["meta"][PROVISIONAL] = True
        is_required = is_last or (scores.best is not None and scores.best.step == point.version)
        to_disk = partial(self._save_to_disk, point, link, parts, known, is_required)
        error = to_disk()
        is_saved = error is None
        if is_required and not is_saved:
            wait_s = DISK_WAITS * self.job.config.deadline_s
            is_saved = self._save_to_memory(point, link, parts, known, is_required=True)
            if not is_saved:
                self._warn(f"Waiting up to {wait_s:g} s to save step {point.version}. Free some space now.")
                is_saved = retry(lambda: to_disk() is None, wait_s)
        if link.transport == "nccl":  # wait for a slow disk here, because NCCL's transfers have a fixed timeout
            link.barrier()
        if error is not None and is_required and not is_saved:
            if is_last:
                raise error
            self._warn(f"The best model so far, of step {point.version}, is lost because it could not be saved.")
        return is_saved

    def snapshot(self, point: SafePoint, link: Link, scores: Scores) -> None:
        """Take an adaptive save: a snapshot, or a checkpoint if there is no memory for one."""
        assert self.timer is not None
        sent = [(each.traffic, each.traffic.bytes_sent) for each in self.links]
        begun = time.perf_counter()
        parts = point.parts()
        known = self._describe(point, parts, scores)
        is_saved = self.timer.in_memory and self._save_to_memory(point, link, parts, known)
        if not self.timer.in_memory:  # also if the memory has only just turned out to be too small
            is_saved = self._save_to_disk(point, link, parts, known) is None
        for traffic, before in sent:  # otherwise the bytes that a run reports would depend on timing
            traffic.bytes_sent = before
        self.timer.record(time.perf_counter() - begun if is_saved else None)

    def save_for_switch(self, point: SafePoint, link: Link, scores: Scores) -> bool:
        """Take a snapshot if the run has any, or else write a checkpoint. All ranks return whether that worked."""
        parts = point.parts()
        known = self._describe(point, parts, scores)
        saving = self.job.saving
        has_snapshots = saving.in_memory and (saving.is_adaptive or self.job.is_spread)
        if has_snapshots and any(all_gather_object(link, self._save_to_memory(point, link, parts, known))):
            return True
        return all(all_gather_object(link, self._save_to_disk(point, link, parts, known) is None))

    def write_slices(self, destination: str, slices: list[checkpoint.Slice]) -> list[checkpoint.Part]:
        """Add slices to a save that another process has begun. ``destination`` is from ``name_of``."""
        kind, _, place = destination.partition(":")
        write = partial(PartWriter().write, {SLICES: slices}, rank=0)
        if kind == "snapshot":
            with explaining_snapshot_errors():
                return write(self._snapshot_destination(int(place)))
        return write(DryRun(Path(place)) if kind == "dry run" else Staging(Path(place)))

    def _describe(
        self, point: SafePoint, parts: Parts, scores: Scores, also_kept: Best | None = None
    ) -> dict[str, Any]:
        """Return the manifest's step, world size and metadata, and under ``spare`` the steps that pruning must keep."""
        config = self.job.config
        meta = {
            **point.meta(),
            "step": point.version,
            "pattern": config.pattern,
            "pattern_options": config.pattern_options,
            "seed": config.seed,
            "task_version": self.job.task_version,
            "events": events.VERSION,
            LIBRARIES: self.libraries,
        }
        if self.reporter.leads and (warning := export_warning(meta)) not in self._export_warnings:
            self._export_warnings.add(warning)
            self.reporter.send("warning", text=warning, once=True)
        if self.stand_in:
            meta["stand_in"] = self.stand_in
        if self.job.revisions:
            meta["revision"] = len(self.job.revisions)
        if scores.step:
            meta[SCORES] = msgspec.to_builtins(scores)
        world = config.workers
        if point.link is not None:
            world = point.link.world if point.joint else 1
        spare = [best.step for best in (scores.best, also_kept) if best is not None]
        return {"step": point.version, "world": world, "meta": meta, "spare": spare}

    def _save_to_disk(
        self, point: SafePoint, link: Link, parts: Parts, known: dict[str, Any], is_required: bool = False
    ) -> CheckpointError | None:
        """Write a checkpoint, and return the error if the disk failed. Other errors are raised."""
        root = Path(self.job.run_dir) / CHECKPOINTS
        begun = time.perf_counter()
        if not (point.joint or (self.reporter.leads and parts)):
            return None
        link = link if point.joint else SoloLink()
        try:
            if self.job.is_spread:
                _, reply = self._hand_over(link, parts, known, is_required, to_disk=True)
                saved = checkpoint.Saved(Path(reply[0]), *reply[1:]) if reply else None
            else:
                known = known | {"keep": self.job.config.keep}
                saved = save_jointly(root, parts, link, known, self.writer, is_required)
        except CheckpointError as error:
            if not is_disk_error(error):
                self.reporter.send("warning", text=with_page(error.message, "resume"))
                raise
            if not self._has_warned:
                self._warn(f"{error.message} Earlier checkpoints are intact.")
            self._has_warned = True
            return error
        self._has_warned = False
        if saved is not None:
            self.reporter.send("saved", path=str(saved.path), seconds=time.perf_counter() - begun, bytes=saved.bytes)
            report_deletions(self.verifier, saved.deletions)
        return None

    def _save_to_memory(
        self, point: SafePoint, link: Link, parts: Parts, known: dict[str, Any], is_required: bool = False
    ) -> bool:
        """Write a snapshot. Return False if the older ones are still needed, or if writing failed."""
        if not (point.joint or self.reporter.leads):
            return False
        try:
            return self._hand_over(link if point.joint else SoloLink(), parts, known, is_required)[0]
        except CheckpointError as error:
            if not is_disk_error(error):
                raise
            if not is_required:
                self._stop_using_memory(error.message)
            return False

    def _hand_over(
        self, link: Link, parts: Parts, known: dict[str, Any], is_required: bool, to_disk: bool = False
    ) -> tuple[bool, Any]:
        """Write a snapshot into the memory of each rank's host. With ``to_disk``, it then becomes a checkpoint.

        Return whether there was room for it, and on rank 0 the launcher's description of that checkpoint.
        """
        launcher = shared_client(self.job.gateway)

        @explaining_snapshot_errors()
        def begin() -> Any:
            if link.rank != 0 or not (to_disk or self._has_memory()):
                return None
            return launcher("begin", may_skip=not (is_required or to_disk), is_single=self.job.saving.is_single)

        @explaining_snapshot_errors()
        def write() -> list[checkpoint.Part]:
            destination = self._snapshot_destination(sequence)
            return self.writer.write(parts, destination, link.rank, self.job.hosts)

        @explaining_snapshot_errors()
        def commit(written: list[checkpoint.Part]) -> Any:
            meta = encode_meta(known["meta"])
            manifest = checkpoint.Manifest(step=known["step"], world=known["world"], meta=meta, parts=written)
            return launcher(
                "commit",
                sequence=sequence,
                manifest=msgspec.json.encode(manifest),
                spare=known["spare"],
                is_required=is_required,
                to_disk=to_disk,
            )

        sequence = together(link, begin)[0]
        if not sequence:
            return False, None
        return True, write_and_commit(link, self.writer, write, commit, share_outcome=is_required or not to_disk)

    def _snapshot_destination(self, sequence: int) -> SnapshotDestination:
        launcher = partial(shared_client(self.job.gateway), sequence=sequence, member=self.member)
        return SnapshotDestination(launcher, self.mapped, sequence)

    def _has_memory(self) -> bool:
        """Return True if the plan has room for snapshots, or if one would take at most half of the free memory."""
        saving = self.job.saving
        return saving.in_memory or (not self.job.is_spread and 2 * saving.nbytes <= memory_left())

    def _stop_using_memory(self, why: str) -> None:
        if self.timer is not None:
            self.timer = SaveTimer(self.job.saving.worker_bytes, in_memory=False, hash_s=self.job.saving.hash_s)
        self._warn(f"{why} Saving to disk instead.")

    def _warn(self, text: str) -> None:
        if self.reporter.leads:
            self.reporter.send("warning", text=with_page(text, "faults"))


@contextlib.contextmanager
def explaining_snapshot_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CheckpointError(f"Cannot keep a snapshot in memory: {error.strerror}.") from error


class DelegatingWriter(PartWriter):
    """A writer that also has other processes write their files, if ``parts`` has the entry ``DELEGATED``."""

    def write(
        self, parts: Parts, destination: Destination, rank: int, hosts: Sequence[Sequence[int]] = ()
    ) -> list[checkpoint.Part]:
        own = dict(parts)
        delegate = own.pop(DELEGATED, None)
        entries = super().write(own, destination, rank, hosts)
        return entries + delegate(name_of(destination)) if delegate else entries


def name_of(destination: Destination) -> str:
    if isinstance(destination, SnapshotDestination):
        return f"snapshot:{destination.sequence}"
    assert isinstance(destination, Staging)
    kind = "dry run" if isinstance(destination, DryRun) else "folder"
    return f"{kind}:{destination.path.absolute()}"


class SnapshotDestination:
    """The ``Destination`` for a snapshot, whose files the keeper on this host holds."""

    def __init__(self, launcher: Call, mapped: MappedFiles | None = None, sequence: int = 0) -> None:
        self.sequence = sequence
        self.launcher = launcher
        self.mapped = mapped

    def has(self, part: checkpoint.Part) -> bool:
        return bool(self.launcher("has", file=part.file))

    def add(self, part: checkpoint.Part, content: FileContent) -> checkpoint.Part:
        path = self.launcher("create", file=part.file)
        if self.mapped is not None and not is_frozen(part.file):  # which is written only once
            self.mapped.write(path, content)
        else:
            FileStore(str).put(path, (piece for _, piece in content))
        return part
