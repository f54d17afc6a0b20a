"""`weft ckpt prune`, which deletes the checkpoints that a run no longer needs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from weft.clusters import SCRIPT
from weft.errors import CheckpointError, ConfigError
from weft.resilience import checkpoint_folder
from weft.resilience.checkpoint_files import verified_manifest
from weft.storage.deletion import delete_checkpoint
from weft.storage.run_folder import RunFolder
from weft.utils.disk_usage import size_of
from weft.utils.urls import is_url


def prune_run(run_dir: str, keep: int, dry_run: bool, warn: Callable[[str], None]) -> dict[Path, int]:
    """Delete old checkpoints, unfinished saves and unused frozen files. Return the size of each."""
    if is_url(run_dir):
        raise ConfigError(
            "Only a local run can be pruned, because verifying the checkpoints in a bucket would download them. "
            "Train with --keep 1 to store fewer."
        )
    folder = RunFolder.open(run_dir)
    root = folder.checkpoints
    with contextlib.nullcontext() if dry_run else folder.locked():
        paths = checkpoint_folder.list_checkpoints(root)
        if not paths and folder.config().cluster == SCRIPT:
            raise ConfigError(
                f"The script in {run_dir!r} has no checkpoints from run.save(), and Weft cannot verify others. "
                "Delete those yourself. The ones from --recover are in the run's recovery/ folder."
            )
        # Deleting the link to a checkpoint on another disk would free nothing, and lose its frozen files.
        kept = _select(paths, keep, warn) + list(filter(Path.is_symlink, paths))
        old = [path for path in paths if path not in kept] + checkpoint_folder.leftovers(root)
        frozen = checkpoint_folder.unused_frozen(root, ignored=old)
        sizes = {path: size_of(path) for path in old + frozen}
        if not dry_run:
            for path in old + frozen:
                delete_checkpoint(path, "requested")
            for path in checkpoint_folder.leftovers(root):
                warn(f"Could not delete {path}, so its space is still in use. Check its permissions.")
    return sizes


def _select(paths: list[Path], keep: int, warn: Callable[[str], None]) -> list[Path]:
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
