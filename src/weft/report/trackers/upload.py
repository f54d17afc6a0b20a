"""Incremental upload of a run's events to a tracker.

The upload reads events.jsonl as the file grows, so training never has to wait for the tracker.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from weft.events import Event
from weft.report.html import read_plan, render_for_upload
from weft.report.trackers.scalars import ScalarRow, Scalars
from weft.report.trackers.settings import settings_of
from weft.report.trackers.upload_process import one_line_error, tracker_folder
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import BOOKMARK, REPORT, RunFolder
from weft.utils.safe_text import hide_passwords

BATCH_EVENTS = 200
POLL_S = 2.0
RETRY_S = 30.0
STUDY_ENTRIES = (".locks", "comparison.json")  # these mark the folders of `weft tune` and `weft compare`


class TrackedRun(Protocol):
    """A tracker's record of a run.

    Attributes:
        identity: The fields needed to reopen the run, including "id".
        address: Where the user can view the run.
    """

    identity: dict[str, str]
    address: str

    def log(self, rows: Sequence[ScalarRow]) -> None: ...

    def attach(self, report: Path) -> None: ...

    def end(self, status: str) -> None: ...


class Bookmark(msgspec.Struct):
    """The saved progress of an upload: which tracker run it writes to, and how many bytes of events.jsonl are sent."""

    identity: dict[str, str] = {}
    sent: int = 0


def open_run(tracker: str, folder: RunFolder, before: dict[str, str]) -> TrackedRun:
    """Open the run in a tracker. ``before`` is the identity of the run to resume, or empty for a new one."""
    path = folder.path.resolve()
    group = path.parent.name if any(path.with_name(entry).exists() for entry in STUDY_ENTRIES) else ""
    config = folder.config()
    own_name = config.task_settings.run_name if config.task_settings else ""
    name = own_name if own_name and not group else str(Path(group, path.name))
    settings = settings_of(config, read_plan(folder), folder.origin().record)
    if tracker == "mlflow":
        from weft.report.trackers.mlflow import MlflowRun

        return MlflowRun(name, group, settings, before)
    from weft.report.trackers.wandb import WandbRun

    return WandbRun(name, group, settings, before)


class TrackerUpload:
    """The upload of one run to one tracker. ``notify(kind, text)`` shows a notice to the user."""

    def __init__(self, tracker: str, folder: RunFolder, notify: Callable[[str, str], None]) -> None:
        self._tracker = tracker
        self._folder = folder
        self._notify = notify
        self._path = tracker_folder(folder, tracker) / BOOKMARK
        before = decode_json(self._path.read_bytes(), Bookmark) if self._path.exists() else Bookmark()
        self._run = open_run(tracker, folder, before.identity)
        self._sent = before.sent if self._run.identity.get("id") == before.identity.get("id") else 0
        self._read = 0
        self._rows: list[ScalarRow] = []  # read but not yet sent
        self._scalars = Scalars()
        self._save_bookmark()
        notify("tracker", hide_passwords(f"{tracker}: {self._run.address}"))

    def follow(self, wait_for_end: Callable[[float], str]) -> None:
        """Send events as they are written, until the run ends.

        ``wait_for_end(seconds)`` returns the run's final status, or "" if it is still running after that time.
        """
        failing = False
        while not (status := wait_for_end(RETRY_S if failing else POLL_S)):
            try:
                self._catch_up()
                failing = False
            except Exception as error:
                if not failing:
                    text = (
                        f"--track {self._tracker} cannot upload: {one_line_error(error)}. Weft keeps retrying, and the "
                        "run continues."
                    )
                    self._notify("warning", text)
                failing = True
        try:
            self._catch_up()
            report = self._path.with_name(REPORT)
            write_atomically(report, render_for_upload(self._folder).encode())
            self._run.attach(report)
        finally:
            self._run.end(status)

    def _catch_up(self) -> None:
        while self._rows or self._read_batch():
            if self._rows:
                self._run.log(self._rows)
                self._rows = []
                self._sent = self._read
                self._save_bookmark()

    def _read_batch(self) -> bool:
        """Read the next batch of events. Return False if there were no complete lines."""
        with self._folder.events.open("rb") as file:
            file.seek(self._read)
            lines = list(itertools.takewhile(lambda line: line.endswith(b"\n"), itertools.islice(file, BATCH_EVENTS)))
        for line in lines:
            rows = self._scalars.rows(decode_json(line, Event))
            self._read += len(line)
            if self._read > self._sent:
                self._rows += rows
        return bool(lines)

    def _save_bookmark(self) -> None:
        if self._run.identity:
            write_atomically(self._path, msgspec.json.encode(Bookmark(self._run.identity, self._sent)))
