"""Uploads checkpoints to a bucket, and downloads them again. Buckets cannot rename, so the manifest is the commit."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from weft.errors import BucketError, CheckpointError, DamagedCheckpoint
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_files import PartReader, verified_manifest, write_checksummed
from weft.resilience.checkpoint_folder import (
    FROZEN,
    MANIFEST,
    NAME,
    Manifest,
    Part,
    encode_manifest,
    free_name,
    is_frozen,
    list_checkpoints,
    path_of,
    prune,
    read_encoded_manifest,
    step_of,
    wrong_files,
)
from weft.storage.bucket import UPLOADS, BucketPath, Location
from weft.storage.bucket_claim import Claim
from weft.storage.deletion import delete_checkpoint
from weft.storage.run_folder import CHECKPOINTS, EVENTS
from weft.storage.stores import Buffer, Store
from weft.utils.background import in_parallel

logger = logging.getLogger(__name__)


def upload_part(part: Part, source: Store, checkpoint: BucketPath) -> Part:
    """Upload one file of a checkpoint, and return its entry for the manifest."""
    target = path_of(checkpoint, part.file)

    def put(chunks: Iterable[Buffer]) -> None:
        target.write_chunks(chunks, part.bytes)

    return target.retry(lambda: write_checksummed(part, PartReader(source, part, checkpoint).pieces(), put))


def publish_upload(
    manifest: Manifest, upload: Callable[[Part, BucketPath], Part], claim: Claim, keep: int, hosts: int = 1
) -> None:
    """Call ``upload`` for each file that the bucket lacks, commit the checkpoint, and delete what is outdated."""
    root = claim.url / CHECKPOINTS
    path = free_name(root, manifest.step, claim.number)  # a replaced launcher may still be writing under its name
    frozen = (root / FROZEN).entries()
    parts = in_parallel(
        lambda part: part if frozen.get(part.file) == part.bytes else upload(part, path),
        manifest.parts,
        UPLOADS * hosts,
    )
    manifest = msgspec.structs.replace(manifest, parts=parts)
    problems = wrong_files(path, manifest)
    if problems:
        raise BucketError(f"The upload to {path} is incomplete: {problems[0]}.")
    claim.check()
    (path / MANIFEST).write_bytes(encode_manifest(manifest))
    read_encoded_manifest(path)  # before older checkpoints are deleted

    # Delete the manifests of old checkpoints, and then all files without a manifest.
    claim.check()
    prune(root, path, keep, [manifest.best_step])
    folders = {root / name for name in root.entries() if NAME.fullmatch(name)}
    committed = list_checkpoints(root)
    files = [folder / name for folder in folders.difference(committed) for name in folder.entries()]
    with contextlib.suppress(CheckpointError):
        used = {part.file for each in committed for part in read_encoded_manifest(each).parts}
        files += [root / FROZEN / name for name in frozen.keys() - used if is_frozen(name)]
    claim.check()
    files = [file for file in files if file.name.endswith(".safetensors")]
    in_parallel(lambda file: delete_checkpoint(file, "superseded"), files)
    claim.url.abort_uploads(rf"{EVENTS}|{CHECKPOINTS}/({NAME.pattern}|{FROZEN})/.*\.safetensors")


def download_checkpoints(claim: Claim, root: Path) -> list[str]:
    """Download the newest intact checkpoint and the best one, unless ``root`` has them. Describe the damaged ones."""
    own = list_checkpoints(root)
    skipped = []
    newest = None
    paths: list[Location] = [*list_checkpoints(claim.url / CHECKPOINTS), *own]
    for path in sorted(paths, key=step_of)[::-1]:
        if newest is not None and step_of(path) != newest.best_step:
            continue
        try:
            if isinstance(path, Path):
                manifest = verified_manifest(path)
            else:
                manifest = read_encoded_manifest(path)
                logger.warning("Downloading %s (%.1f MB).", path, manifest.bytes / 1e6)
                saved = copy_checkpoint(path, root, keep=len(own) + 2, spare=())
                claim.synced[saved.path.name] = saved.path.stat().st_mtime_ns
        except DamagedCheckpoint as error:
            skipped.append(error.message)
            continue
        newest = newest or manifest
        if newest.best_step == manifest.step:
            break
    return skipped
