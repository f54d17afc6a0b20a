"""The local folder of a run in a bucket, and the upload of its files. ``bucket_checkpoints`` adds the checkpoints."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import BinaryIO

from weft.config import Config
from weft.errors import RunFolderError
from weft.storage.bucket import UPLOADS, BucketPath, cache_folder
from weft.storage.bucket_claim import Claim
from weft.storage.multipart import PART_BYTES
from weft.storage.run_files import FileDestination
from weft.storage.run_folder import (
    CHECKPOINTS,
    CONFIG,
    DATA,
    ORIGIN,
    PLAN,
    PROCESSOR,
    STORED_ENTRIES,
    RunFolder,
)
from weft.utils.digests import hex_digest
from weft.utils.urls import is_url


def urls_of(run_dir: object, config: Config) -> list[BucketPath]:
    return list(dict.fromkeys(map(BucketPath.parse, filter(is_url, [run_dir, config.checkpoint_copy]))))


def working_folder(location: object) -> RunFolder:
    """Return the local folder in which the run at ``location`` trains."""
    if not is_url(location):
        return RunFolder(Path(str(location)).absolute())
    url = BucketPath.parse(location)
    digest = hex_digest(str(url), 16)
    return RunFolder(cache_folder() / "runs" / digest / url.name, url)


def holds_run(url: BucketPath) -> bool:
    """Return True if ``url`` holds a run. Raise RunFolderError if a new run would overwrite other objects there."""
    taken = url.entries().keys() & {*STORED_ENTRIES, CHECKPOINTS}
    if CONFIG in taken and taken & {ORIGIN, PLAN}:
        return True
    if ORIGIN in taken:
        taken -= {ORIGIN, PLAN, DATA, PROCESSOR}  # a first upload that was interrupted
    taken = {name for name in taken if (url / name).call("du")}  # some servers keep listing an emptied prefix
    if taken:
        raise RunFolderError(f"{url} already contains {min(taken)}, which a run would overwrite. Choose another URL.")
    return False


class BucketFiles(FileDestination):
    """The files of a run in the bucket of ``claim``."""

    threads = UPLOADS

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.synced = claim.synced

    def put(self, name: str, file: BinaryIO) -> None:
        def upload() -> None:
            self.claim.check()
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            (self.claim.url / name).write_chunks(iter(partial(file.read, PART_BYTES), b""), size)

        self.claim.url.retry(upload)

    def forget_lost(self) -> None:
        """Check only the top level, which takes a single request. A truncated object counts as lost."""
        sizes = self.claim.url.entries()
        for name in STORED_ENTRIES:
            version = self.synced.get(name)
            if isinstance(version, tuple) and version[0] != sizes.get(name):
                self.synced.pop(name, None)
