"""The copier, which keeps a copy of a run up to date in a folder, on another host or in a bucket."""

from __future__ import annotations

import contextlib
import os
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path

from weft.errors import CheckpointError, WeftError
from weft.report.run_log import RunLog
from weft.resilience.checkpoint_folder import step_of
from weft.resilience.deletion import report_deletions
from weft.resilience.inventory import current_checkpoints
from weft.storage.run_files import FileDestination
from weft.storage.run_folder import RESULT, SPANS, TRACE, RunFolder
from weft.utils.background import in_background
from weft.utils.manual_pages import with_page
from weft.verification import Verifier

RETRY_S = 2.0

Transfer = Callable[[], Iterable[str] | None]  # returns the outcomes of the deletions that it has caused


class Destination(FileDestination):
    """A place that holds a copy of the run in ``folder``.

    Attributes:
        warning: The template of the warning about a failed update.
        silent_errors: The errors that the run reports elsewhere.
        notices: Events for the run's log, as pairs of a kind and values.
    """

    warning: str
    silent_errors: tuple[type[Exception], ...] = ()
    omitted: Collection[str] = (SPANS, TRACE)  # the run rotates its spans, so they would pile up in a copy

    def __init__(self, folder: RunFolder) -> None:
        self.folder = folder
        self.synced = {}
        self.notices = deque[tuple[str, dict[str, str]]]()

    @abstractmethod
    def plan(self, stack: contextlib.ExitStack, is_retry: bool) -> list[Transfer]:
        """Return the transfers of the checkpoints that the copy needs. ``stack`` is closed after the update."""

    def wants_update(self, copier: Copier) -> bool:
        return copier.is_due

    def stall(self, busy_s: float) -> str:
        """Describe why the destination seems to hang, or return "". The current update has taken ``busy_s``."""
        return ""

    def missing_checkpoints(
        self, is_stored: Callable[[Path], bool], send: Callable[[Path, list[int]], Iterable[str]]
    ) -> list[Transfer]:
        """Return a call of ``send(path, steps to keep)`` for each checkpoint that is not stored yet."""
        paths = current_checkpoints(self.folder.checkpoints)

        def transfer(path: Path) -> Iterable[str]:
            try:
                return send(path, [*map(step_of, paths)])
            except CheckpointError:
                # An older checkpoint may be damaged, and any may have been pruned in the meantime.
                if path == paths[-1] and path.exists():
                    raise
                return ()

        return [partial(transfer, path) for path in paths if not is_stored(path)]


class Copier:
    """Updates one destination in the background, and retries after failures. The event loop calls ``poll``.

    Attributes:
        is_due: Whether the run has changed since the latest update began.
        job: The update in progress, if any.
        begun: The time at which the latest update began.
        ended: The time at which the latest update was seen to end.
        duration_s: How long the latest update took, or 0 if it failed. The event loop may see its end much later.
        error: The error of the latest update, or "".
        failing_since: The time since which updates have failed or hung, or 0.
    """

    def __init__(self, destination: Destination, log: RunLog) -> None:
        self.destination = destination
        self.log = log
        self.is_due = True
        self.job: Future[None] | None = None
        self.begun = self.ended = time.monotonic()
        self.duration_s = 0.0
        self.error = ""
        self.failing_since = 0.0
        self._verifier = Verifier(lambda kind, **values: destination.notices.append((kind, values)))

    @property
    def busy_s(self) -> float:
        return time.monotonic() - self.begun if self.job else 0.0

    def poll(self) -> None:
        """Report on the latest update, and start the next one if it is due."""
        self._collect()
        if self.job or (self.error and time.monotonic() < self.ended + RETRY_S):
            return
        if self.destination.wants_update(self):
            self._start()

    def flush(self, timeout_s: float) -> None:
        """Wait for the current update and for one more. Give up when either has taken ``timeout_s``."""
        self._collect(timeout_s)
        if not self.job:
            self._start()
            self._collect(timeout_s)

    def close(self, last: Callable[[], object], timeout_s: float) -> None:
        """Call ``last`` after the current update, unless that hangs. Errors are ignored, because the run has ended."""
        if self.job is None or wait([self.job], timeout_s).done:
            wait([in_background(last)], timeout_s)

    def _start(self) -> None:
        self.is_due = False
        self.duration_s = 0.0
        self.begun = time.monotonic()
        self.job = in_background(self._update)

    def _update(self) -> None:
        destination = self.destination
        root = destination.folder.path
        is_finished = os.path.exists(root / RESULT)
        with contextlib.ExitStack() as stack:
            # Checkpoints are chosen first and sent last, so the copy has the events that lead up to each of them.
            transfers = destination.plan(stack, is_retry=bool(self.error))
            destination.copy_files(root, skip=RESULT)
            for transfer in transfers:
                report_deletions(self._verifier, transfer() or ())
        if is_finished:
            destination.copy_files(root)  # the result marks the copy as finished
        self.duration_s = time.monotonic() - self.begun

    def _collect(self, timeout_s: float = 0.0) -> None:
        """Wait until the current update has ended or has taken ``timeout_s``, and log its outcome."""
        destination = self.destination
        if self.job and wait([self.job], timeout_s - self.busy_s).done:
            self.error = ""
            try:
                self.job.result()
            except destination.silent_errors:
                pass
            except (WeftError, OSError) as error:
                self.error = str(error)
                self.is_due = True
            self.job = None
            self.ended = time.monotonic()

        while destination.notices:
            kind, values = destination.notices.popleft()
            self.log.emit(kind, **values)

        # Warn once per outage.
        stall = destination.stall(self.busy_s)
        problem = self.error or stall
        if not problem:
            self.failing_since = 0.0
        elif not self.failing_since:
            self.failing_since = time.monotonic()
            self.log.emit("warning", text=with_page(destination.warning.format(problem), "faults"))
