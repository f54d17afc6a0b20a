"""The checkpoint from which ``--init-from`` takes a new run's weights."""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

import msgspec

from weft.clusters.base import Session
from weft.clusters.temporary_workers import call
from weft.errors import WeftError
from weft.events import Event
from weft.report.exporters import Observer
from weft.resilience.checkpoint_folder import MANIFEST, checked_manifest, path_of
from weft.resilience.deletion import Incomplete, delete_checkpoint
from weft.resilience.disk import writing
from weft.storage.bucket import BucketPath
from weft.storage.run_folder import INITIAL, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.status import report_status
from weft.utils.urls import is_url


class ParentCheckpoint(msgspec.Struct, frozen=True):
    path: str
    model: dict[str, tuple[int, ...]]  # tensor shapes by name


def find_parent(location: str, session: Session, observer: Observer) -> ParentCheckpoint:
    """Return the checkpoint at ``location``, or the newest intact one if that is a run."""
    entry = "weft.runtime.main:find_parent"
    report_status("Reading the initial weights")
    reply = call(session.local, observer, entry, {"location": location}, "while reading --init-from")
    for reason in reply["skipped"]:
        text = f"--init-from skipped: {reason}"
        observer.on_event(Event(kind="warning", role="driver", values={"text": with_page(text, "resume")}))
    return msgspec.convert(reply, ParentCheckpoint, strict=False)


def retain(parent: ParentCheckpoint, folder: RunFolder) -> str:
    """Return the path or URL from which workers read ``parent``.

    Every resume needs it again, because the task may copy the initial weights. The other run may delete its
    checkpoints, so local files are linked or copied into ``folder``.
    """
    target = folder.path.absolute() / INITIAL
    delete_checkpoint(target, Incomplete())  # of an earlier start, which saved nothing
    if is_url(parent.path):
        return parent.path
    source = Path(parent.path)
    with writing(target):
        target.mkdir()
        for file in (*(part.file for part in checked_manifest(source).parts), MANIFEST):
            try:
                os.link(path_of(source, file), target / file)
            except OSError:
                shutil.copyfile(path_of(source, file), target / file)
    return str(target)


def find_retained(folder: RunFolder, parent: str) -> str:
    """Return the path or URL of a resumed run's initial weights, or "" if they are lost.

    ``parent`` is their original location, which serves a copy of the run and a run of an earlier version.
    """
    for location in filter(None, [str(folder.path.absolute() / INITIAL), parent]):
        with contextlib.suppress(WeftError):
            checked_manifest(BucketPath.parse(location) if is_url(location) else Path(location))
            return location
    return ""
