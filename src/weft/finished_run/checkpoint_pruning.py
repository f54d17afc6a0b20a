"""`weft ckpt prune`, which deletes the checkpoints that a run no longer needs."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable

from weft.clusters import SCRIPT
from weft.errors import CheckpointError, ConfigError
from weft.resilience import checkpoint_folder
from weft.resilience.checkpoint_files import verified_manifest
from weft.resilience.checkpoint_folder import MANIFEST
from weft.resilience.deletion import Incomplete, Requested, delete_checkpoint, delete_frozen
from weft.resilience.inventory import is_users, leftovers, own_files, unused_frozen
from weft.storage.bucket import BucketPath, Location
from weft.storage.bucket_claim import MAX_LEASE_S, Claim
from weft.storage.run_folder import RunFolder
from weft.utils.disk_usage import size_of


def prune_run(run_dir: str, keep: int, dry_run: bool, warn: Callable[[str], None]) -> dict[Location, int]:
    """Delete old checkpoints, unfinished saves and unused frozen files. Return the size of each in bytes.

    Args:
        keep: How many of the newest intact checkpoints to keep. The best checkpoint is also kept.
    """
    folder = RunFolder.open(run_dir)
    root = folder.stored_checkpoints
    with contextlib.ExitStack() as stack:
        claim = None
        if folder.url and not dry_run:
            claim = stack.enter_context(Claim(folder.url, secrets.token_hex(8), MAX_LEASE_S))
        elif not dry_run:
            stack.enter_context(folder.locked())
        paths = checkpoint_folder.list_checkpoints(root)
        if not paths and folder.config().cluster == SCRIPT:
            raise ConfigError(
                f"The script in {run_dir!r} has no checkpoints from run.save(), and Weft cannot verify others. "
                "Delete those yourself. The ones from --recover are in the run's recovery/ folder."
            )

        # Deleting the link to a checkpoint on another disk would free nothing, and lose its frozen files.
        kept = _select(paths, keep, warn)
        old = [path for path in paths if path not in kept and not is_users(path)]
        incomplete = leftovers(root)
        frozen = unused_frozen(root, ignored=old + incomplete)
        sizes = {path: _own_bytes(path) for path in old + incomplete + frozen}
        if dry_run:
            return sizes
        if claim is not None:
            claim.check()
        outcomes = [delete_checkpoint(path, Requested()) for path in old]
        outcomes += [delete_checkpoint(path, Incomplete()) for path in incomplete]
        outcomes += delete_frozen(frozen, root)
        for path, why_kept in zip(list(sizes), outcomes, strict=True):
            if why_kept:
                warn(why_kept)
                del sizes[path]
        for path in leftovers(root):
            warn(f"Could not delete {path}, so its space is still in use. Check its permissions.")
    return sizes


def _own_bytes(path: Location) -> int:
    """Return the size of a frozen file, or of Weft's files in a checkpoint."""
    if checkpoint_folder.is_frozen(path.name):
        folder = path.parent
        names = {path.name}
    else:
        folder = path
        names = {MANIFEST, *own_files(path)}
    if isinstance(folder, BucketPath):
        return sum(size or 0 for name, size in folder.entries().items() if name in names)
    return sum(size_of(folder / name) for name in names)


def _select(paths: list[Location], keep: int, warn: Callable[[str], None]) -> list[Location]:
    """Return the checkpoints to keep: the ``keep`` newest intact ones, the damaged ones among them, and the best."""
    kept = []
    best_steps = set()
    intact = 0
    for path in reversed(paths):
        if intact < keep:
            kept.append(path)
            try:
                # An export takes the best step from the newest manifest, and a resume from the newest intact one.
                if not intact:
                    best_steps.add(checkpoint_folder.read_encoded_manifest(path).best_step)
                verified_manifest(path)
                intact += 1
            except CheckpointError as error:
                warn(error.message)
        elif checkpoint_folder.step_of(path) in best_steps - {0}:
            kept.append(path)
    return kept
