"""Copying a checkpoint or snapshot into a folder of checkpoints, without torch."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from pathlib import Path

from weft.errors import CheckpointError
from weft.machine.linux import drop_cached_pages
from weft.resilience.checkpoint_files import THREADS, PartReader, Staging, folder_store
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    Saved,
    checked_manifest,
    damaged,
)
from weft.resilience.deletion import Incomplete, delete_checkpoint
from weft.resilience.disk import writing
from weft.resilience.publishing import begin, make_room, publish
from weft.storage.bucket import Location
from weft.utils.background import in_parallel

_LOCKS: dict[Path, threading.Lock] = {}  # by root, because ``begin`` removes the other staging folders of this process


def publish_copy(
    manifest: Manifest, copy_files: Callable[[Staging], list[Part]], root: Path, keep: int, spare: Collection[int]
) -> Saved:
    """Publish a copy of a snapshot or checkpoint in ``root``.

    Args:
        copy_files: Copies the manifest's files, and returns their new entries.
        keep: The number of recent checkpoints to keep, including this one.
        spare: The steps whose checkpoints pruning must also keep.
    """
    begun = time.perf_counter()

    def attempt() -> Saved:
        staging = begin(root, manifest.step)
        try:
            copied = manifest.updated(copy_files(Staging(staging)))
            return replace(publish(staging, copied, keep, spare), seconds=time.perf_counter() - begun)
        except BaseException:
            delete_checkpoint(staging, Incomplete())
            raise

    with _LOCKS.setdefault(root, threading.Lock()):
        try:
            return attempt()
        except CheckpointError as error:
            if not (is_disk_error(error) and make_room(root, manifest.parts, keep, spare)):
                raise
        return attempt()


def copy_checkpoint(path: Location, root: Path, keep: int, spare: Collection[int]) -> Saved:
    """Copy a checkpoint to ``root``, and publish the copy only after reading it back and verifying its checksums."""
    manifest = checked_manifest(path)

    def copy(staging: Staging, part: Part) -> Part:
        if staging.has(part):
            return part
        part = staging.copy(part, folder_store(path), path)
        with writing(root), (staging.path / part.file).open("rb") as file:
            drop_cached_pages(file.fileno())  # verify the disk, not the cache
        problems = PartReader(folder_store(staging.path), part, path).problems()
        if problems:
            raise damaged(root / path.name, *problems)
        return part

    return publish_copy(
        manifest, lambda staging: in_parallel(partial(copy, staging), manifest.parts, THREADS), root, keep, spare
    )


def is_disk_error(error: CheckpointError) -> bool:
    """Return True if a save failed because of the disk, so that it may succeed later."""
    return isinstance(error.__cause__, OSError)
