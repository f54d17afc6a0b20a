"""Keeps a bucket up to date while the run trains."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from weft.config import Config
from weft.driver.supervision.snapshots import Snapshots
from weft.errors import BucketError, Interrupted, WeftError
from weft.machine.descriptors import allow_open_files
from weft.machine.linux import descriptor_path
from weft.report.run_log import RunLog
from weft.resilience.bucket_checkpoints import publish_upload, upload_part
from weft.resilience.checkpoint_folder import list_checkpoints, path_of, read_encoded_manifest, step_of
from weft.storage.bucket_claim import Claim
from weft.storage.bucket_run import upload_files
from weft.storage.run_folder import CHECKPOINTS
from weft.storage.stores import FileStore
from weft.utils.background import in_background, in_parallel
from weft.utils.shell_commands import weft_command

RETRY_S = 2.0
NOTICE_S = 5.0


class BucketCopy:
    """Uploads the run after each checkpoint. If uploads are slower than saves, it skips to the newest one.

    Attributes:
        is_due: Whether the run has changed since the latest upload began.
    """

    def __init__(self, claim: Claim, config: Config, log: RunLog, snapshots: Snapshots | None) -> None:
        self.claim = claim
        self.keep = config.keep
        self.log = log
        self.snapshots = snapshots if snapshots and not snapshots.session.is_local else None
        self.is_due = True
        self._job: Future[None] | None = None
        self._error = ""  # of the latest upload
        self._failing_since = 0.0
        self._failed_at = 0.0
        if self.snapshots is not None:
            check = partial(self.snapshots.call, method="check_bucket", url=str(claim.url))
            in_parallel(check, self.snapshots.session.connected_hosts)

    def poll(self) -> None:
        """Start the next upload if it is due. Raise RunFolderError if another launcher has taken over the run."""
        if self.claim.renewing.done():
            self.claim.renewing.result()
        if self._job is not None and self._job.done():
            try:
                self._job.result()
                self._error = ""
            except (WeftError, OSError) as error:
                self._error = str(error)
                self._failed_at = time.monotonic()
                self.is_due = True
            self._job = None

        if not (self._error or self.claim.is_overdue):
            self._failing_since = 0.0
        elif not self._failing_since:
            self._failing_since = time.monotonic()
            problem = self._error or f"{self.claim.url} does not respond."
            self.log.emit("warning", text=f"{problem} Checkpoints stay on this machine, and Weft keeps trying.")

        if self.is_due and self._job is None and self.log.totals.step:  # a run that cannot start leaves the URL free
            self.is_due = False
            self._job = in_background(self._update)

    def wait(self, should_give_up: Callable[[], bool], outage_s: float) -> None:
        """Wait until the bucket has the last checkpoint, unless it fails for ``outage_s``."""
        begun = time.monotonic()
        has_warned = False
        self.poll()
        while self._job is not None:
            now = time.monotonic()
            if now - begun > NOTICE_S and not has_warned:
                has_warned = True
                text = f"Waiting for the last checkpoint to reach {self.claim.url}. A second Ctrl-C cancels the upload."
                self.log.emit("warning", text=text)

            # While the bucket responds, an upload may take any time, even if the previous one has failed.
            failed_at = now if self.claim.is_overdue else self._failed_at
            if should_give_up() or (self._failing_since and failed_at - max(begun, self._failing_since) > outage_s):
                folder = self.log.folder
                remedy = "repeat the command" if folder.url else f"run `{weft_command('resume', folder.path)}`"
                raise (Interrupted if should_give_up() else BucketError)(
                    f"The last checkpoint has not reached {self.claim.url}. To upload it, {remedy} on this machine."
                )
            time.sleep(0.05)
            self.log.on_idle()
            self.poll()

    def _update(self) -> None:
        if self._error:
            time.sleep(RETRY_S)
        folder = self.log.folder
        stored = [*map(step_of, list_checkpoints(self.claim.url / CHECKPOINTS))]
        paths = list_checkpoints(folder.checkpoints)
        with contextlib.ExitStack() as stack:
            uploads: list[Callable[[], None]] = [partial(upload_files, folder, self.claim)]
            written = {path.name: path.stat().st_mtime_ns for path in paths[-1:]}
            if written.items() - self.claim.synced.items():
                manifest = read_encoded_manifest(paths[-1])
                upload = self._upload_from_disk(paths[-1], stack)

                # Each host uploads its own files from memory. After a failure, the launcher uploads from disk.
                if self.snapshots is not None and not self._error:
                    snapshot = stack.enter_context(self.snapshots.reading())
                    if snapshot is not None and snapshot.manifest.step >= manifest.step:
                        manifest = snapshot.manifest
                        upload = partial(self.snapshots.upload, snapshot, self.claim)

                # The checkpoint of --keep-best goes first, because the newest one refers to it.
                best = {step_of(path): path for path in list_checkpoints(folder.checkpoints)}.get(manifest.best_step)
                if best and manifest.best_step not in (*stored, manifest.step):
                    uploads.append(self._upload_from_disk(best, stack))
                uploads.append(upload)
            for upload in uploads:
                upload()
        self.claim.synced |= written

    def _upload_from_disk(self, path: Path, stack: contextlib.ExitStack) -> Callable[[], None]:
        """Return a function that uploads a checkpoint. Its files are opened now, because the run may prune it."""
        manifest = read_encoded_manifest(path)
        allow_open_files(1 << 16)  # a checkpoint has several files per worker
        files = {part.file: stack.enter_context(path_of(path, part.file).open("rb")) for part in manifest.parts}
        source = FileStore(lambda name: descriptor_path(files[name].fileno()))
        return partial(publish_upload, manifest, lambda part, to: upload_part(part, source, to), self.claim, self.keep)
