"""Incremental copying of the files in ``STORED_ENTRIES``, which are all of a run's files except its checkpoints."""

from __future__ import annotations

import contextlib
import io
from abc import ABC, abstractmethod
from collections.abc import Collection
from pathlib import Path
from typing import BinaryIO

from weft.storage.run_folder import BOOKMARK, GROWING_ENTRIES, STORED_ENTRIES, TRACKERS
from weft.utils.background import in_parallel


def entry_of(name: str) -> str:
    """Return the entry of ``STORED_ENTRIES`` that holds the file ``name``, or "" if copies do not include the file."""
    entry, *rest = name.split("/")
    if entry not in STORED_ENTRIES or "/." in name:
        return ""
    if entry == TRACKERS and rest[1:] != [BOOKMARK]:  # a tracker's own files may hold credentials
        return ""
    return entry


def is_growing(name: str) -> bool:
    return entry_of(name) in GROWING_ENTRIES


def list_files(root: Path, entry: str) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of each file of ``entry``, by its path relative to ``root``."""
    files = {}
    for path in [root / entry, *root.glob(f"{entry}/**/*")]:
        name = str(path.relative_to(root))
        with contextlib.suppress(FileNotFoundError):  # spans are rotated
            if entry_of(name) and path.is_file():
                status = path.stat()
                files[name] = status.st_size, status.st_mtime_ns
    return files


class FileDestination(ABC):
    """A place that receives a run's files.

    Attributes:
        synced: The size and modification time of each file when it was last sent.
        omitted: The entries that are not sent to this destination.
        threads: The number of files to send at a time.
    """

    synced: dict[str, object]
    omitted: Collection[str] = ()
    threads = 1

    @abstractmethod
    def put(self, name: str, file: BinaryIO) -> None:
        """Store the content of ``file`` as ``name``."""

    def forget_lost(self) -> None:
        """Remove the files from ``synced`` that the destination no longer has."""

    def copy_files(self, root: Path, skip: str = "") -> None:
        """Send the files of the run folder ``root`` that have changed, except for the entry ``skip``."""
        self.forget_lost()
        versions = list_files(root, TRACKERS)

        # A bookmark is an offset into the events. It is read before them and sent after them, so it is never ahead.
        bookmarks = {name: io.BytesIO((root / name).read_bytes()) for name in versions}

        def send(name: str) -> None:
            with bookmarks.get(name) or (root / name).open("rb") as file:
                self.put(name, file)
            self.synced[name] = files[name]

        for entry in STORED_ENTRIES:
            if entry != skip and entry not in self.omitted:
                files = versions if entry == TRACKERS else list_files(root, entry)
                changed = [name for name in files if self.synced.get(name) != files[name]]
                in_parallel(send, changed, self.threads)
