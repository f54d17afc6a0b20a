"""Uploads checkpoints to a bucket, and downloads them again. Buckets cannot rename, so the manifest is the commit."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import Path

from weft.errors import BucketError, CheckpointError, DamagedCheckpoint
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_files import Checksummer, PartReader, folder_store
from weft.resilience.checkpoint_folder import (
    FROZEN,
    MANIFEST,
    NAME,
    Manifest,
    Part,
    checked_manifest,
    encode_manifest,
    list_checkpoints,
    name_for,
    path_of,
    read_encoded_manifest,
    step_of,
    wrong_files,
)
from weft.resilience.deletion import Incomplete, Superseded, delete_checkpoint, delete_frozen
from weft.resilience.inventory import best_step_of, current_checkpoints, is_users, leftovers, unused_frozen
from weft.resilience.publishing import prune
from weft.resilience.resumable import resumable_manifest
from weft.storage.bucket import UPLOADS, BucketPath, Location
from weft.storage.bucket_claim import Claim
from weft.storage.run_folder import CHECKPOINTS, EVENTS
from weft.storage.stores import Store
from weft.utils.background import in_parallel
from weft.utils.manual_pages import with_page

logger = logging.getLogger(__name__)

Upload = Callable[[Part, BucketPath], Part]


def upload_part(source: Store, part: Part, checkpoint: BucketPath) -> Part:
    """Upload one file of a checkpoint, and return its entry for the manifest."""
    target = path_of(checkpoint, part.file)

    def upload() -> Part:
        # An upload cannot return to the header, so a snapshot's checksums take a pass of their own.
        reader = PartReader(source, part, checkpoint)
        checksummer = Checksummer(reader.pieces())
        tensors = (piece for _, piece in islice(reader.pieces(), 1, None))
        target.write_chunks(chain([checksummer.final_header()], tensors), part.bytes)
        return checksummer.final_entry(part)

    return target.retry(upload)


def publish_upload(
    manifest: Manifest, upload: Upload, claim: Claim, keep: int, shares: Sequence[list[Part]] = ()
) -> list[str]:
    """Call ``upload`` for each file that the bucket lacks, commit the checkpoint, and delete what is outdated.

    ``shares`` has the files of each host, if several upload at once. Return the outcomes of ``delete_checkpoint``.
    """
    return _prune_bucket(_commit(manifest, upload, claim, shares), claim, keep, manifest.best_step)


def _commit(manifest: Manifest, upload: Upload, claim: Claim, shares: Sequence[list[Part]] = ()) -> BucketPath:
    root = claim.url / CHECKPOINTS
    path = name_for(manifest, root, claim.number)  # a replaced launcher may still be writing under its name
    frozen = (root / FROZEN).entries()

    def upload_share(parts: list[Part]) -> list[Part]:
        missing = [part for part in parts if frozen.get(part.file) != part.bytes]
        return in_parallel(lambda part: upload(part, path), missing, UPLOADS)

    shares = list(shares) or [manifest.parts]
    manifest = manifest.updated(chain.from_iterable(in_parallel(upload_share, shares, len(shares))))
    problems = wrong_files(path, manifest)
    if problems:
        raise BucketError(f"The upload to {path} is incomplete: {problems[0]}.")
    claim.check()
    (path / MANIFEST).write_bytes(encode_manifest(manifest))
    read_encoded_manifest(path)  # before older checkpoints are deleted
    return path


def _prune_bucket(newest: BucketPath, claim: Claim, keep: int, best_step: int) -> list[str]:
    root = newest.parent
    claim.check()
    deletions = prune(newest, keep, [best_step])
    incomplete = leftovers(root)
    frozen = unused_frozen(root)
    claim.check()  # after the listings, which must not include the uploads of a launcher that has taken over
    deletions += [delete_checkpoint(path, Incomplete()) for path in incomplete]
    deletions += delete_frozen(frozen, root)
    claim.url.abort_uploads(rf"{EVENTS}|{CHECKPOINTS}/({NAME.pattern}|{FROZEN})/.*\.safetensors")
    return deletions


def unsent_checkpoints(root: Path, claim: Claim, keep: int) -> list[Path]:
    """Return the checkpoints in ``root`` that the bucket lacks and would keep."""
    superseded = Superseded(claim.url / CHECKPOINTS, keep)
    return [path for path in current_checkpoints(root) if not is_users(path) and superseded.objection(path)]


def upload_checkpoints(paths: list[Path], claim: Claim, keep: int) -> None:
    """Upload the checkpoints at ``paths``, the last one first. Damaged ones are skipped."""
    for path in reversed(paths):
        with contextlib.suppress(CheckpointError):
            manifest = checked_manifest(path)
            _commit(manifest, partial(upload_part, folder_store(path)), claim)
            claim.synced[path.name] = path.stat().st_mtime_ns
    for newest in current_checkpoints(claim.url / CHECKPOINTS)[-1:]:
        for kept in filter(None, _prune_bucket(newest, claim, keep, best_step_of(newest))):
            logger.warning(with_page(kept, "buckets"))


def download_checkpoints(claim: Claim, root: Path) -> list[str]:
    """Download the newest intact checkpoint and the best one, unless ``root`` has them. Describe the damaged ones."""
    local_paths = list_checkpoints(root)
    skipped = []
    newest = None
    paths: list[Location] = [*list_checkpoints(claim.url / CHECKPOINTS), *local_paths]
    for path in sorted(paths, key=step_of)[::-1]:
        if newest is not None and step_of(path) != newest.best_step:
            continue
        try:
            if isinstance(path, Path):
                manifest = resumable_manifest(path)
            else:
                manifest = read_encoded_manifest(path)
                logger.warning("Downloading %s (%.1f MB).", path, manifest.bytes / 1e6)
                saved = copy_checkpoint(path, root, keep=len(local_paths) + 2, spare=())
                claim.synced[saved.path.name] = saved.path.stat().st_mtime_ns
        except DamagedCheckpoint as error:
            skipped.append(error.message)
            continue
        newest = newest or manifest
        if newest.best_step == manifest.step:
            break
    return skipped
