"""Connects a run's local folder to the buckets that store the run, and hands over what only this machine has."""

from __future__ import annotations

import contextlib
import logging
import secrets
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from weft.config import Config
from weft.errors import BucketError, RunFolderError, WeftError
from weft.resilience.bucket_checkpoints import unsent_checkpoints, upload_checkpoints
from weft.resilience.checkpoint_folder import list_checkpoints
from weft.resilience.deletion import Superseded, delete_all
from weft.storage.bucket import BucketPath
from weft.storage.bucket_claim import MIN_LEASE_S, Claim
from weft.storage.bucket_run import BucketFiles, holds_run, urls_of
from weft.storage.run_files import list_files
from weft.storage.run_folder import (
    CHECKPOINTS,
    CONFIG,
    EVENTS,
    INITIAL,
    RESULT,
    STORED_ENTRIES,
    TOKEN,
    TOKEN_LOCK,
    RunFolder,
)
from weft.storage.secrets_file import SECRETS
from weft.utils.background import in_background
from weft.utils.manual_pages import with_page
from weft.utils.shell_commands import weft_command

logger = logging.getLogger(__name__)

TAIL_BYTES = 4096  # of an event log, which identifies the log because every event has a time


@contextlib.contextmanager
def connected(folder: RunFolder, config: Config) -> Iterator[None]:
    """Claim the run's buckets, if it has any, and download the run unless ``folder`` has it. Upload it on exit."""
    with contextlib.ExitStack() as stack:
        urls = urls_of(folder.location, config)
        if urls:
            _connect(folder, urls, config, stack)
        try:
            yield
        except WeftError:  # the bucket gets the last events and logs, but must not delay the error
            if folder.began:
                for claim in folder.claims:
                    with contextlib.suppress(WeftError, OSError):
                        in_background(partial(BucketFiles(claim).copy_files, folder.path)).result(MIN_LEASE_S)
            raise
        for claim in folder.claims:
            BucketFiles(claim).copy_files(folder.path)
            _upload_unsent(folder, claim, config.keep)  # slow uploads skip checkpoints that --keep promises
        if folder.url:
            for kept in delete_all(folder.checkpoints, Superseded(folder.stored_checkpoints, config.keep)):
                logger.warning(with_page(kept, "buckets"))


def _connect(folder: RunFolder, urls: list[BucketPath], config: Config, stack: contextlib.ExitStack) -> None:
    """Claim the buckets at ``urls`` until ``stack`` closes, and synchronize the local folder with them."""
    local_paths = [Path(str(url).partition("://")[2]).resolve() for url in urls if "file" in url.fs.protocol]
    if folder.path.resolve() in local_paths:
        raise RunFolderError("--checkpoint-copy is the run folder itself. Choose another place.")
    stored = [url for url in urls if holds_run(url)]
    folder.make()
    stack.enter_context(folder.locked(TOKEN_LOCK))  # so a claim with this folder's token is that of a dead launcher
    token = folder.path / TOKEN
    if not token.exists():
        token.write_text(secrets.token_hex(8))
    claims = [Claim(url, token.read_text(), config.deadline_s) for url in urls]
    current = [claim.url for claim in claims if claim.is_own_folder or _has_all_events(folder, claim.url)]

    if _is_outdated(folder, stored, current):
        _clear(folder, config.keep)
    has_run = RunFolder.holds_run(folder.path)
    _check_same_run(folder, stored, current, has_run)

    folder.claims = [stack.enter_context(claim) for claim in claims]
    if stored and not has_run:
        # config.json comes last, because it marks the download as complete.
        folder.download(stored[0], sorted(STORED_ENTRIES, key=CONFIG.__eq__))
        for entry in STORED_ENTRIES:
            claims[urls.index(stored[0])].synced |= list_files(folder.path, entry)
    for claim in claims:
        if claim.url in stored:
            _upload_unsent(folder, claim, config.keep)


def _is_outdated(folder: RunFolder, stored: list[BucketPath], current: list[BucketPath]) -> bool:
    """Return True if the local folder's run has continued elsewhere, was deleted from its bucket, or saved nothing.

    Args:
        stored: The buckets that hold a run.
        current: The buckets to which no other machine has added.
    """
    is_resumable = bool(list_checkpoints(folder.checkpoints)) and not folder.result()
    if not folder.url:
        return False
    if folder.url not in current:
        return True
    return folder.url not in stored and not is_resumable


def _check_same_run(folder: RunFolder, stored: list[BucketPath], current: list[BucketPath], has_run: bool) -> None:
    """Raise RunFolderError if a bucket holds another run, or a later state of the local one."""
    copies = [RunFolder.open(str(url)) for url in stored if not (has_run and url == folder.url)]
    if len({each.origin().id for each in [folder, *copies] if RunFolder.holds_run(each.path)}) > 1:
        raise RunFolderError(f"{stored[-1]} already contains another run. Choose another --checkpoint-copy.")
    for url in stored:
        if has_run and url not in current:
            command = weft_command("resume", url)
            raise RunFolderError(f"The run was already resumed from its copy. Continue with `{command}`.")


def _has_all_events(folder: RunFolder, url: BucketPath) -> bool:
    """Return True if the local event log continues the bucket's, so that no other machine has added to the run."""
    size = url.entries().get(EVENTS)
    if not size or not folder.events.is_file() or not RunFolder.holds_run(folder.path):
        return False
    start = max(0, size - TAIL_BYTES)
    with folder.events.open("rb") as file:
        file.seek(start)
        return file.read(size - start) == (url / EVENTS).read_bytes(start, size - start)


def _clear(folder: RunFolder, keep: int) -> None:
    """Empty an outdated local folder. If it has checkpoints that were never uploaded, it becomes a run of its own."""
    if list_checkpoints(folder.checkpoints):
        assert folder.url is not None
        is_same_run = holds_run(folder.url) and RunFolder.open(str(folder.url)).origin().id == folder.origin().id
        if not is_same_run or delete_all(folder.checkpoints, Superseded(folder.stored_checkpoints, keep)):
            aside = folder.set_aside(CHECKPOINTS, CONFIG, SECRETS, INITIAL, *STORED_ENTRIES)
            text = (
                f"{folder.url} has changed since this machine last wrote to it, and lacks some of this machine's "
                f"checkpoints. They are now in the run folder {aside}. Delete it if you do not need them."
            )
            logger.warning(with_page(text, "buckets"))
    folder.remove(CONFIG, SECRETS, *STORED_ENTRIES)
    folder.make()


def _upload_unsent(folder: RunFolder, claim: Claim, keep: int) -> None:
    try:
        unsent = unsent_checkpoints(folder.checkpoints, claim, keep)
        if unsent:
            BucketFiles(claim).copy_files(folder.path, skip=RESULT)  # the events that lead up to them
            upload_checkpoints(unsent, claim, keep)
    except BucketError as error:
        text = f"{error} The checkpoints in {folder.checkpoints} stay there until the run is resumed."
        logger.warning(with_page(text, "buckets"))
