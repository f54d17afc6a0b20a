"""The checkpoint from which ``--init-from`` takes a new run's weights."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec

from weft.clusters.base import Session
from weft.clusters.temporary_workers import call
from weft.events import Event
from weft.report.exporters import Observer
from weft.resilience.checkpoint_folder import MANIFEST, checked_manifest, path_of
from weft.resilience.disk import writing
from weft.storage.deletion import delete_checkpoint
from weft.storage.run_folder import INITIAL, RunFolder
from weft.utils.urls import is_url


class ParentCheckpoint(msgspec.Struct, frozen=True):
    path: str
    model: dict[str, tuple[int, ...]]  # tensor shapes by name


def find_parent(location: str, session: Session, observer: Observer) -> ParentCheckpoint:
    """Return the checkpoint at ``location``, or the newest intact one if that is a run."""
    entry = "weft.runtime.main:find_parent"
    reply = call(session.local, observer, entry, {"location": location}, "while reading --init-from")
    for reason in reply["skipped"]:
        observer.on_event(Event(kind="warning", role="driver", values={"text": f"--init-from skipped: {reason}"}))
    return msgspec.convert(reply, ParentCheckpoint, strict=False)


@contextlib.contextmanager
def retained(parent: ParentCheckpoint | None, folder: RunFolder) -> Iterator[str]:
    """Yield the path or URL from which workers read ``parent``, or "" without one.

    A run that is still training deletes its old checkpoints, so local files are linked or copied into ``folder``.
    """
    target = folder.path.absolute() / INITIAL
    delete_checkpoint(target, "duplicate")  # a killed launcher leaves it behind
    if parent is None or is_url(parent.path):
        yield parent.path if parent else ""
        return
    source = Path(parent.path)
    try:
        with writing(target):
            target.mkdir()
            for file in (MANIFEST, *(part.file for part in checked_manifest(source).parts)):
                try:
                    os.link(path_of(source, file), target / file)
                except OSError:
                    shutil.copyfile(path_of(source, file), target / file)
        yield str(target)
    finally:
        delete_checkpoint(target, "duplicate")
