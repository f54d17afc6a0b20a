"""Connects a run's local folder to the buckets that store the run. ``bucket_checkpoints`` adds the checkpoints."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO

from weft.config import Config
from weft.errors import RunFolderError, WeftError
from weft.storage.bucket import UPLOADS, BucketPath, cache_folder
from weft.storage.bucket_claim import MIN_LEASE_S, Claim
from weft.storage.deletion import delete_checkpoint
from weft.storage.multipart import PART_BYTES
from weft.storage.run_files import FileDestination, list_files
from weft.storage.run_folder import (
    CHECKPOINTS,
    CONFIG,
    DATA,
    ORIGIN,
    PLAN,
    STORED_ENTRIES,
    TOKEN,
    TOKEN_LOCK,
    RunFolder,
)
from weft.utils.background import in_background
from weft.utils.shell_commands import weft_command
from weft.utils.urls import is_url


def urls_of(run_dir: object, config: Config) -> list[BucketPath]:
    return list(dict.fromkeys(map(BucketPath.parse, filter(is_url, [run_dir, config.checkpoint_copy]))))


def working_folder(location: object) -> RunFolder:
    """Return the local folder in which the run at ``location`` trains."""
    if not is_url(location):
        return RunFolder(Path(str(location)).absolute())
    url = BucketPath.parse(location)
    digest = hashlib.sha256(str(url).encode()).hexdigest()[:16]
    return RunFolder(cache_folder() / "runs" / digest / url.name, url)


@contextlib.contextmanager
def connected(folder: RunFolder, config: Config) -> Iterator[None]:
    """Claim the run's buckets, if it has any, and download the run unless ``folder`` has it. Upload it on exit."""
    with contextlib.ExitStack() as stack:
        urls = urls_of(folder.location, config)
        if urls:
            _connect(folder, urls, config.deadline_s, stack)
        try:
            yield
        except WeftError:  # the bucket gets the last events and logs, but must not delay the error
            for claim in folder.claims if folder.began else []:
                with contextlib.suppress(WeftError, OSError):
                    in_background(partial(BucketFiles(claim).copy_files, folder.path)).result(MIN_LEASE_S)
            raise
        for claim in folder.claims:
            BucketFiles(claim).copy_files(folder.path)
        if folder.url:
            delete_checkpoint(folder.checkpoints, "duplicate")


def _connect(folder: RunFolder, urls: list[BucketPath], deadline_s: float, stack: contextlib.ExitStack) -> None:
    if folder.path.resolve() in [
        Path(str(url).partition("://")[2]).resolve() for url in urls if "file" in url.fs.protocol
    ]:
        raise RunFolderError("--checkpoint-copy is the run folder itself. Choose another place.")
    stored = [url for url in urls if holds_run(url)]
    folder.make()
    stack.enter_context(folder.locked(TOKEN_LOCK))  # so a claim with this folder's token is that of a dead launcher
    token = folder.path / TOKEN
    if not token.exists():
        token.write_text(secrets.token_hex(8))
    claims = [Claim(url, token.read_text(), deadline_s) for url in urls]

    # The local folder is outdated if the run has continued elsewhere, was deleted from its bucket, or saved nothing.
    is_resumable = any(folder.checkpoints.iterdir()) and not folder.result()
    if folder.url and not (claims[0].is_own_folder and (folder.url in stored or is_resumable)):
        folder.remove(CONFIG, *STORED_ENTRIES, CHECKPOINTS, reason="superseded")
        folder.make()
    has_run = RunFolder.holds_run(folder.path)
    copies = [RunFolder.open(str(url)) for url in stored if not (has_run and url == folder.url)]
    if len({each.origin().id for each in [folder, *copies] if RunFolder.holds_run(each.path)}) > 1:
        raise RunFolderError(f"{stored[-1]} already contains another run. Choose another --checkpoint-copy.")
    for claim in claims:
        if has_run and claim.url in stored and not claim.is_own_folder:
            command = weft_command("resume", claim.url)
            raise RunFolderError(f"The run was already resumed from its copy. Continue with `{command}`.")

    folder.claims = [stack.enter_context(claim) for claim in claims]
    if stored and not has_run:
        # config.json comes last, because it marks the download as complete.
        folder.download(stored[0], sorted(STORED_ENTRIES, key=CONFIG.__eq__))
        for entry in STORED_ENTRIES:
            claims[urls.index(stored[0])].synced |= list_files(folder.path, entry)


def holds_run(url: BucketPath) -> bool:
    """Return True if ``url`` holds a run. Raise RunFolderError if a new run would overwrite other objects there."""
    taken = url.entries().keys() & {*STORED_ENTRIES, CHECKPOINTS}
    if CONFIG in taken and taken & {ORIGIN, PLAN}:
        return True
    if ORIGIN in taken:
        taken -= {ORIGIN, PLAN, DATA}  # a first upload that was interrupted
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
