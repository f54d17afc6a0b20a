"""Background saving in the launcher: writes snapshots to disk, and keeps the run's copies up to date."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

from weft.clusters.agents.session import AgentSession
from weft.clusters.base import Session
from weft.clusters.inprocess import InProcessSession
from weft.driver.newest_checkpoint import NewestCheckpoint, checkpoint_roots, skipped_warning, summary_of
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.bucket_copy import BucketCopy
from weft.driver.supervision.copier import Copier
from weft.driver.supervision.folder_copy import FolderCopy
from weft.driver.supervision.host_copy import HostCopy
from weft.driver.supervision.snapshots import Snapshot, Snapshots
from weft.errors import CheckpointError, DamagedCheckpoint, PeerLost
from weft.events import Event
from weft.job.spec import SNAPSHOT
from weft.report.run_log import RunLog
from weft.report.trackers import UPLOADED, trackers_of
from weft.resilience.bucket_checkpoints import download_checkpoints
from weft.resilience.checkpoint_files import verified_manifest
from weft.resilience.checkpoint_folder import Manifest, Saved, list_checkpoints, number_of, step_of
from weft.resilience.deletion import report_deletions
from weft.resilience.disk import writing
from weft.resilience.failure_policy import Failure
from weft.resilience.intervals import DISK_WAITS, MIN_DISK_S, RETRY_S, background_interval_s, estimated_cost_s
from weft.resilience.inventory import abandon_later, current_checkpoints, is_best
from weft.resilience.resumable import confirm_damage, resumable_manifest
from weft.storage.run_folder import BOOKMARK, CHECKPOINTS, RESULT, TRACKERS, RunFolder
from weft.utils.manual_pages import with_page
from weft.verification import Verifier

LAST_UPDATE_S = 20.0  # how long a run that has ended waits for its copy on another host


class BackgroundSaver(contextlib.ExitStack):
    """Writes snapshots to disk, and finds the snapshot or checkpoint to restart from.

    One thread does the writing, so that neither the workers nor the event loop wait for it.

    Attributes:
        snapshots: The catalog of snapshots, or None if the session cannot keep any.
        failures: The number of failures so far, which shortens the interval between writes.
    """

    def __init__(
        self, prepared: Prepared, folder: RunFolder, session: Session, log: RunLog, after_trackers: contextlib.ExitStack
    ) -> None:
        super().__init__()
        config = self.config = prepared.config
        self.folder = folder
        self.log = log
        self.failures = 0
        self._writes_snapshots = prepared.saving.writes_snapshots
        self._verifier = Verifier(log.emit)
        self.snapshots: Snapshots | None = None
        self._copiers: list[Copier] = []
        if isinstance(session, AgentSession | InProcessSession):
            saving = prepared.saving
            self.snapshots = Snapshots(session, folder, config, saving.in_memory)
            self.callback(self.snapshots.close)
            self.enter_context(session.serving(self.snapshots.handle, folder))
            if (saving.is_adaptive and saving.in_memory) or not session.is_local:
                self.snapshots.start_keepers()
            # A copy of a private run would not know the budget that is spent later.
            if not (session.is_local or folder.claims or prepared.pattern.common_options.privacy):
                self._add_host_copy(HostCopy(self.snapshots), after_trackers)
        for claim in folder.claims:
            self._copiers.append(Copier(BucketCopy(folder, claim, config.keep, self.snapshots), log))
        self._to_folder: Copier | None = None
        if config.copy_folder:
            self._copy = FolderCopy(folder, config)
            self._to_folder = Copier(self._copy, log)
            self._copiers.append(self._to_folder)
            last = partial(self._copy.copy_files, folder.path, skip=RESULT)
            after_trackers.callback(self._to_folder.close, last, config.deadline_s)

        # The bookmarks that the trackers have yet to write.
        self._awaited = [folder.path / TRACKERS / name / BOOKMARK for name in trackers_of(config) if name in UPLOADED]
        self._thread = self.enter_context(ThreadPoolExecutor(1, "background-saver"))
        self._job: Future[None] | None = None
        self._unreported: list[Saved] = []
        self._cost_s = estimated_cost_s(prepared.saving.worker_bytes, in_memory=False)
        self._begun = self._written_at = time.monotonic()
        self._intact = self.snapshots.published if self.snapshots else set[Path]()
        self._error = ""  # of the latest write to the run folder
        self._lost = ""  # the error of that write if it has lost a host, which says nothing about the disk

    def _add_host_copy(self, copy: HostCopy, after_trackers: contextlib.ExitStack) -> None:
        copier = Copier(copy, self.log)
        self._copiers.append(copier)

        @self.callback
        def send_last_snapshot() -> None:
            if self.folder.result() is None:
                copy.is_last = True
                copier.flush(copier.busy_s + LAST_UPDATE_S)

        @after_trackers.callback
        def release() -> None:
            copier.close(copy.release, LAST_UPDATE_S)
            copy.is_abandoned = True

    @property
    def mtbf_s(self) -> float:
        return (time.monotonic() - self._begun) / self.failures if self.failures else 0.0

    def on_event(self, event: Event) -> None:
        if event.kind == "ticks" and self.snapshots is not None:
            self.snapshots.is_restarting = False
        if event.kind == "saved":
            self._on_saved(Path(event.values["path"]))

    def poll(self) -> Saved | None:
        """Report finished work, and start the next write if it is due. Return the new checkpoint, if there is one."""
        # A copy needs a new bookmark at once, because the next checkpoint may be far away.
        if self._awaited and any(map(os.path.exists, self._awaited)):
            self._awaited = [path for path in self._awaited if not os.path.exists(path)]
            self._on_change()
        for copier in self._copiers:
            copier.poll()
        if self._job is not None and not self._job.done():
            return None
        saved = self._collect()
        if self._is_write_due():
            self._start()
        is_late = saved is not None and step_of(saved.path) < max(map(step_of, [*self._intact]))
        return None if is_late else saved

    def _is_write_due(self) -> bool:
        if self.snapshots is not None and self.snapshots.is_restarting and self.snapshots.session.spans_hosts:
            return False  # leave the network to the workers
        if self._to_folder and self._to_folder.job and not self._to_folder.failing_since:
            return False  # a write could prune the checkpoint that is being copied
        now = time.monotonic()
        interval_s = background_interval_s(self._cost_s, now - self._begun, self.failures)
        snapshot = self.snapshots.newest if self.snapshots else None
        if snapshot is None or (snapshot.is_on_disk and not self._error and not self._required()):
            return False  # an overdue write starts with the next snapshot, instead of an interval later
        if not (self._writes_snapshots or self._required() or self._error):
            return False
        if snapshot.is_single or self._required():
            interval_s = 0.0  # the workers have chosen the time
        if self._error:
            interval_s = MIN_DISK_S
        return now - self._written_at >= interval_s

    def flush(self, should_give_up: Callable[[], bool] = lambda: True) -> None:
        """Write the newest snapshot and update the copy. No worker may be running.

        If the disk fails while a final or best checkpoint is in memory, try again until ``should_give_up`` or a
        timeout, and then raise CheckpointError. Also raise it if such a checkpoint is lost with a host.
        """
        wait_s = DISK_WAITS * self.config.deadline_s
        begun = time.monotonic()
        has_warned = False
        while True:
            self._start()  # before anything is reported, because an observer may raise an error
            self._collect()
            if self._lost:
                self._write_remaining()
            if self._to_folder:
                self._to_folder.flush(wait_s)
            steps = " and ".join(f"step {each.manifest.step}" for each in self._required())
            if not self._error or not steps:
                return
            if should_give_up() or time.monotonic() - begun > wait_s:
                raise CheckpointError(f"{self._error} The model of {steps} is not in the run folder.")
            if not has_warned:
                has_warned = True
                text = f"The model of {steps} exists only in memory."
                warning = f"{text} Waiting up to {wait_s:g} s for the disk. Free some space now."
                self.log.emit("warning", text=with_page(warning, "faults"))
            self.log.on_idle()
            time.sleep(RETRY_S)

    def _write_remaining(self) -> None:
        """Repeat a write that has lost a host, with what the other hosts hold."""
        assert self.snapshots is not None
        lost = self._lost
        required = self._required()
        self.snapshots.refresh()
        self._start()
        self._collect()
        waiting = self._required() if self._error else []
        missing = [each for each in required if each.is_required and each not in waiting]
        if missing:
            steps = " and ".join(f"step {each.manifest.step}" for each in missing)
            raise CheckpointError(f"{lost} The model of {steps} is not in the run folder.")

    def wait_for_uploads(self, should_give_up: Callable[[], bool]) -> None:
        for copier in self._copiers:
            if isinstance(copier.destination, BucketCopy):
                copier.destination.wait(copier, should_give_up, DISK_WAITS * self.config.deadline_s)

    def begin_restart(self) -> None:
        """Pause the background copies, and forget the snapshots that were lost. No worker may be running."""
        if self.snapshots is not None:
            self.snapshots.is_restarting = True
            self.snapshots.refresh()

    def newest_step(self) -> int:
        """Return the step of the newest snapshot or checkpoint, without verifying it."""
        snapshot = self._newest_snapshot()
        return max([snapshot.step if snapshot else 0, *map(step_of, _readable(self.folder.checkpoints))])

    def newest(self) -> NewestCheckpoint | None:
        """Return the newest snapshot or intact checkpoint, to restart from. Call ``begin_restart`` first."""
        snapshot = self._newest_snapshot()
        roots = checkpoint_roots(self.folder, self.config)
        if self._to_folder and self._to_folder.failing_since:
            roots = roots[:1]  # reading the copy may hang
        on_disk = [path for root in roots for path in _readable(root)[::-1]]
        skipped = []
        for path in sorted(on_disk, key=lambda path: -step_of(path)):
            if snapshot is not None and snapshot.step >= step_of(path):
                break
            try:
                manifest = resumable_manifest(path)
                for root in roots:
                    abandon_later(root, path)
                return summary_of(str(path), manifest.step, manifest.world, manifest.meta)
            except CheckpointError as error:
                skipped.append(error.message)
                self.log.emit("warning", text=skipped_warning(error.message))
        if snapshot is not None:
            return summary_of(SNAPSHOT, snapshot.step, snapshot.world, snapshot.meta)
        if skipped:
            raise CheckpointError(f"{str(self.folder.path)!r} has no intact checkpoint: {'; '.join(skipped)}")
        return None

    def skip_damaged(self, checkpoint: NewestCheckpoint | None, failure: Failure) -> bool:
        """Return True if a worker failed because ``checkpoint`` is damaged. ``newest`` then skips it."""
        if checkpoint is None or checkpoint.path == SNAPSHOT or failure.kind != DamagedCheckpoint.__name__:
            return False
        path = Path(checkpoint.path)
        if not confirm_damage(path, failure.message):
            return False
        self._intact.discard(path)

        # A bucket may have an intact copy, or an older checkpoint that this machine lacks.
        for claim in self.folder.claims:
            download_checkpoints(claim, self.folder.checkpoints)
            for newest in current_checkpoints(self.folder.checkpoints)[-1:]:
                abandon_later(claim.url / CHECKPOINTS, newest)
        return True

    def _on_saved(self, path: Path) -> None:
        self._intact.add(path)
        self._on_change()

    def _on_change(self) -> None:
        for copier in self._copiers:
            copier.is_due = True

    def _newest_snapshot(self) -> Manifest | None:
        snapshot = self.snapshots.newest if self.snapshots else None
        return snapshot.manifest if snapshot else None

    def _required(self) -> list[Snapshot]:
        return self.snapshots.required if self.snapshots else []

    def _start(self) -> None:
        self._written_at = time.monotonic()
        self._job = self._thread.submit(self._write, self.folder.checkpoints)

    def _collect(self) -> Saved | None:
        """Wait for the current write, and report its checkpoint or a new error."""
        job = self._job
        if job is None:
            return None
        self._job = None
        self._lost = ""
        saved = None
        try:
            job.result()
            self._error = ""
        except PeerLost as error:  # the run reports a lost host
            self._lost = error.message
        except CheckpointError as error:
            if not self._error:
                self.log.emit("warning", text=with_page(FolderCopy.warning.format(error.message), "faults"))
            self._error = error.message
        if self.snapshots is not None:
            self.snapshots.is_disk_failing = bool(self._error)

        # While the run's own disk fails, snapshots go directly to the copy.
        if self._to_folder:
            self._copy.rescue = None
            if self._error:
                self._copy.rescue = partial(self._write, self._copy.copy.checkpoints)
                self._to_folder.is_due = True
        while self._unreported:
            saved = self._unreported.pop(0)
            self._cost_s = saved.seconds
            report_deletions(self._verifier, saved.deletions)
            self._on_saved(saved.path)
            values = {"path": str(saved.path), "seconds": saved.seconds, "bytes": saved.bytes, "background": True}
            self.log.on_event(Event(kind="saved", role="driver", step=step_of(saved.path), values=values))
        return saved

    def _write(self, root: Path) -> None:
        """Write the required snapshots and the newest one to ``root``, unless its checkpoints replace them."""
        if self.snapshots is None:
            return
        is_run_folder = root == self.folder.checkpoints
        lock = self.snapshots.disk_lock if is_run_folder else contextlib.nullcontext()
        for wanted in (*self._required(), None):
            with lock, self.snapshots.reading(wanted) as snapshot:
                if snapshot is None:
                    return
                if not self._has_intact(root, snapshot):
                    saved = self.snapshots.write(snapshot, root)
                    if is_run_folder:
                        self._unreported.append(saved)
                elif snapshot.is_single:
                    snapshot.is_on_disk = True  # the workers' own checkpoint replaces it
                if is_run_folder:
                    snapshot.is_required = False

    def _has_intact(self, root: Path, snapshot: Snapshot) -> bool:
        """Return True if ``root`` has an intact checkpoint that replaces ``snapshot``."""
        step = snapshot.manifest.step
        lowest = 0 if snapshot.manifest.is_provisional else 1  # a provisional checkpoint lacks the step's scores
        with writing(root):
            later = [path for path in list_checkpoints(root) if number_of(path) >= (step, lowest)]
        if snapshot.is_required and snapshot.manifest.best_step == step:
            later = list(filter(is_best, later))
        for path in reversed(later):
            if path not in self._intact:
                try:
                    resumable_manifest(path)  # known damage needs no long search
                    verified_manifest(path)
                except CheckpointError:
                    continue
                self._intact.add(path)
            return True
        return False


def _readable(root: Path) -> list[Path]:
    """Return the checkpoints in ``root``, or none if its disk has failed, which the writes to it report."""
    try:
        return list_checkpoints(root)
    except OSError:
        return []
