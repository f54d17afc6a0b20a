"""Background saving in the launcher: writes snapshots to disk, and keeps the second copy up to date."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from weft.clusters.agents.session import AgentSession
from weft.clusters.base import Session
from weft.driver.newest_checkpoint import NewestCheckpoint, checkpoint_roots, skipped_warning, summary_of
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.bucket_copy import BucketCopy
from weft.driver.supervision.host_copy import HostCopy
from weft.driver.supervision.run_copy import update_copy
from weft.driver.supervision.snapshots import Snapshots
from weft.errors import CheckpointError, RunFolderError
from weft.events import Event
from weft.job.spec import SNAPSHOT
from weft.report.run_log import RunLog
from weft.resilience.checkpoint_files import verified_manifest
from weft.resilience.checkpoint_folder import Manifest, Saved, list_checkpoints, step_of
from weft.resilience.disk import writing
from weft.resilience.intervals import MIN_DISK_S, background_interval_s, estimated_cost_s
from weft.storage.run_folder import RunFolder
from weft.utils.background import in_background

RETRY_S = 0.5
DISK_WAITS = 10  # a run's last checkpoint waits this many times --deadline for a full disk


class BackgroundSaver(contextlib.ExitStack):
    """Does the disk work in one thread, so that neither the workers nor the event loop wait for it.

    Attributes:
        snapshots: The catalog of snapshots, or None for in-process workers, which take no snapshots.
        failures: The number of failures so far, which shortens the interval between writes.
    """

    def __init__(self, prepared: Prepared, folder: RunFolder, session: Session, log: RunLog) -> None:
        super().__init__()
        self.config, self.folder, self.log, self.failures = prepared.config, folder, log, 0
        self.snapshots: Snapshots | None = None
        self._news = deque[tuple[str, dict[str, str]]]()
        if isinstance(session, AgentSession):
            saving = prepared.saving
            self.snapshots = Snapshots(session, folder, self.config, saving.in_memory)
            self.callback(self.snapshots.close)
            self.enter_context(session.serving(self.snapshots.handle, folder))
            if (saving.is_adaptive and saving.in_memory) or not session.is_local:
                self.snapshots.start_keepers()
            # A copy of a private run would not know the budget that is spent later.
            if not (session.is_local or folder.claims or getattr(prepared.pattern, "privacy", None)):
                host_copy = HostCopy(session, prepared, folder, self.snapshots)
                self.callback(host_copy.close)
                self._news = host_copy.pending_events
        self._buckets = [BucketCopy(claim, self.config, log, self.snapshots) for claim in folder.claims]
        self._thread = self.enter_context(ThreadPoolExecutor(1, "background-saver"))
        self._job: Future[tuple[Saved | None, dict[str, str]]] | None = None
        self._cost_s = estimated_cost_s(prepared.saving.nbytes, in_memory=False)
        self._begun = self._written_at = time.monotonic()
        self._is_copy_due = bool(self.config.copy_folder)
        self._copier: Future[str] | None = None
        self._copier_begun = 0.0
        self._intact = set[Path]()
        self._problems: dict[str, str] = {}  # the latest errors, by destination

    @property
    def mtbf_s(self) -> float:
        return (time.monotonic() - self._begun) / self.failures if self.failures else 0.0

    def on_event(self, event: Event) -> None:
        if event.kind == "ticks" and self.snapshots is not None:
            self.snapshots.is_restarting = False
        if event.kind == "saved":
            self._on_saved(Path(event.values["path"]))
            self._is_copy_due = bool(self.config.copy_folder)

    def poll(self) -> Saved | None:
        """Report finished work, and start the next write if it is due. Return the new checkpoint, if there is one."""
        for bucket in self._buckets:
            bucket.poll()
        while self._news:
            kind, values = self._news.popleft()
            self.log.emit(kind, **values)
        if self._job is not None and not self._job.done():
            return None
        saved = self._collect()
        now = time.monotonic()
        interval_s = background_interval_s(self._cost_s, now - self._begun, self.failures)
        writes = now - self._written_at >= (MIN_DISK_S if self._problems else interval_s)
        if self.snapshots is not None and self.snapshots.is_restarting and self.snapshots.session.spans_hosts:
            writes = False  # leave the network to the workers
        if writes or self._is_copy_due:
            self._start(writes, self.config.deadline_s)
        return saved

    def flush(self, should_give_up: Callable[[], bool] = lambda: True) -> None:
        """Write the newest snapshot and update the copy. No worker may be running.

        If that snapshot is the run's last checkpoint and the disk fails, try again until ``should_give_up`` or a
        timeout, and then raise CheckpointError.
        """
        wait_s, begun, has_warned = DISK_WAITS * self.config.deadline_s, time.monotonic(), False
        while True:
            self._collect()
            self._start(writes=True, copy_s=wait_s)
            self._collect()
            snapshot = self.snapshots.newest if self.snapshots else None
            if "run" not in self._problems or snapshot is None or not snapshot.is_required:
                return
            if should_give_up() or time.monotonic() - begun > wait_s:
                raise CheckpointError(self._problems["run"])
            if not has_warned:
                has_warned = True
                text = f"The checkpoint of step {snapshot.manifest.step} exists only in memory."
                self.log.emit("warning", text=f"{text} Waiting up to {wait_s:g} s for the disk. Free some space now.")
            self.log.on_idle()
            time.sleep(RETRY_S)

    def wait_for_uploads(self, should_give_up: Callable[[], bool]) -> None:
        for bucket in self._buckets:
            bucket.wait(should_give_up, DISK_WAITS * self.config.deadline_s)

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
        roots = checkpoint_roots(self.folder, self.config)[: 1 if "copy" in self._problems else None]
        on_disk = [path for root in roots for path in _readable(root)[::-1]]
        skipped = []
        for path in sorted(on_disk, key=lambda path: -step_of(path)):
            if snapshot is not None and snapshot.step >= step_of(path):
                break
            try:
                manifest = verified_manifest(path)
                return summary_of(str(path), manifest.step, manifest.world, manifest.meta)
            except CheckpointError as error:
                skipped.append(error.message)
                self.log.emit("warning", text=skipped_warning(error.message))
        if snapshot is not None:
            return summary_of(SNAPSHOT, snapshot.step, snapshot.world, snapshot.meta)
        if skipped:
            raise CheckpointError(f"{str(self.folder.path)!r} has no intact checkpoint: {'; '.join(skipped)}")
        return None

    def _on_saved(self, path: Path) -> None:
        self._intact.add(path)
        for bucket in self._buckets:
            bucket.is_due = True

    def _newest_snapshot(self) -> Manifest | None:
        snapshot = self.snapshots.newest if self.snapshots else None
        return snapshot.manifest if snapshot else None

    def _start(self, writes: bool, copy_s: float) -> None:
        self._is_copy_due = False
        if writes:
            self._written_at = time.monotonic()
        self._job = self._thread.submit(self._work, writes, copy_s)

    def _collect(self) -> Saved | None:
        """Wait for the current job, and report its checkpoint and any new problem."""
        if self._job is None:
            return None
        (saved, problems), self._job = self._job.result(), None
        for where in problems.keys() - self._problems.keys():
            self.log.emit("warning", text=f"{problems[where]} Earlier checkpoints are intact, and Weft keeps trying.")
        self._problems = problems
        if saved is not None:
            self._cost_s = saved.seconds
            self._on_saved(saved.path)
            values = {"path": str(saved.path), "seconds": saved.seconds, "bytes": saved.bytes, "background": True}
            self.log.on_event(Event(kind="saved", role="driver", step=step_of(saved.path), values=values))
        return saved

    def _work(self, writes: bool, copy_s: float) -> tuple[Saved | None, dict[str, str]]:
        """Return the checkpoint that was written, if any, and the errors by destination. This runs in the thread."""
        saved, problems = None, {} if writes else {k: text for k, text in self._problems.items() if k == "run"}
        try:
            saved = self._write(self.folder.checkpoints) if writes else None
        except CheckpointError as error:
            problems["run"] = error.message
        if self.config.copy_folder and (problem := self._copy("run" in problems, copy_s)):
            problems["copy"] = problem
        return saved, problems

    def _copy(self, from_memory: bool, wait_s: float) -> str:
        """Update the copy, and return the error, if any. A network disk may hang, so this has a thread of its own."""
        copy = RunFolder(Path(self.config.copy_folder))

        def update() -> str:
            try:
                try:
                    update_copy(self.folder, copy)
                finally:  # also if the run folder cannot even be read
                    if from_memory:
                        self._write(copy.checkpoints)
            except (CheckpointError, RunFolderError, OSError) as error:
                return str(error)
            return ""

        try:
            if self._copier is not None:
                self._copier.result(self._copier_begun + wait_s - time.monotonic())
            self._copier = in_background(update)
            self._copier_begun = time.monotonic()
            return self._copier.result(wait_s)
        except TimeoutError:
            return f"The copy in {str(copy.path)!r} was not written within {wait_s:g} s."

    def _write(self, root: Path) -> Saved | None:
        """Write the newest snapshot to ``root``, unless that already has a checkpoint that is as new."""
        if self.snapshots is None:
            return None
        lock = self.snapshots.disk_lock if root == self.folder.checkpoints else contextlib.nullcontext()
        with lock, self.snapshots.reading() as snapshot:
            if snapshot is None or self._has_intact(root, snapshot.manifest.step):
                return None
            return self.snapshots.write(snapshot, root)

    def _has_intact(self, root: Path, step: int) -> bool:
        """Return True if ``root`` has an intact checkpoint of ``step`` or later."""
        with writing(root):
            later = [path for path in list_checkpoints(root) if step_of(path) >= step]
        for path in reversed(later):
            if path not in self._intact:
                try:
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
