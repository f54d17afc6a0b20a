"""Atomic publication of a checkpoint in a folder, and the choice of the checkpoints that it replaces."""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import time
from collections.abc import Collection
from pathlib import Path

from weft.errors import CheckpointError, RunFolderError
from weft.resilience.checkpoint_folder import (
    FROZEN,
    MANIFEST,
    Manifest,
    Part,
    Saved,
    encode_manifest,
    is_frozen,
    list_checkpoints,
    name_for,
    number_of,
    path_of,
    step_of,
)
from weft.resilience.deletion import Incomplete, MakesRoom, Superseded, delete_checkpoint, delete_frozen
from weft.resilience.disk import writing
from weft.resilience.inventory import (
    counts,
    current_checkpoints,
    is_copy_of,
    is_users,
    leftovers,
    stored_best,
    unused_frozen,
)
from weft.storage.atomic import fsync_directory
from weft.storage.bounded_json import TOO_DEEP, is_too_deep
from weft.storage.bucket import Location
from weft.storage.run_folder import finished_steps


def begin(root: Path, step: int) -> Path:
    """Create the staging directory of a new checkpoint, and remove those that killed writers left behind.

    With several processes, the coordinator calls ``begin`` and shares the path. Each process writes its files and
    sends their entries back, and the coordinator calls ``commit``. Only one checkpoint per root may be in progress.
    """
    with writing(root):
        root.mkdir(parents=True, exist_ok=True)
        fsync_directory(root.parent)
        for leftover in leftovers(root):
            delete_checkpoint(leftover, Incomplete())
        staging = root / f".saving-{step:08d}-{os.getpid()}-{secrets.token_hex(4)}"
        staging.mkdir()
    return staging


def publish(staging: Path, manifest: Manifest, keep: int, spare: Collection[int] = ()) -> Saved:
    """Write the manifest, publish the checkpoint with an atomic rename, and ``prune`` older ones.

    In the result, ``seconds`` measures only this call, and ``bytes`` excludes frozen files that were stored before.

    Args:
        staging: The folder from ``begin``, which holds the written files.
        keep: The number of recent checkpoints to keep, including this one.
        spare: The steps whose checkpoints pruning must also keep.
    """
    start = time.perf_counter()
    step = manifest.step
    parts = manifest.parts
    data = encode_manifest(manifest)
    if is_too_deep(data):
        raise CheckpointError(f"Cannot save the state of step {step}: its {TOO_DEEP}. Flatten the state.")
    root = staging.parent
    path = name_for(manifest, root)
    with writing(path, len(data)):
        for part in parts:
            if is_frozen(part.file):
                path_of(staging, part.file).stat()  # another writer may have pruned it
        written = [part for part in parts if path_of(staging, part.file).parent == staging]
        frozen = [part.file for part in written if is_frozen(part.file)]
        if frozen:
            (root / FROZEN).mkdir(exist_ok=True)
            for name in frozen:
                os.replace(staging / name, root / FROZEN / name)
            fsync_directory(root / FROZEN)
            fsync_directory(root)
        with (staging / MANIFEST).open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        fsync_directory(staging)
        os.rename(staging, path)
        fsync_directory(root)
    with writing(root):
        if manifest.best_step and manifest.best_step not in map(step_of, list_checkpoints(root)):
            spare = _with_stored_best(root, spare)
        deletions = prune(path, keep, spare) + delete_frozen(unused_frozen(root), root)
    return Saved(path, len(data) + sum(part.bytes for part in written), time.perf_counter() - start, deletions)


def make_room(root: Path, parts: Collection[Part], keep: int, spare: Collection[int]) -> bool:
    """Delete the checkpoint that --keep would delete next, if ``parts`` then fit. Return True if it was deleted."""
    with contextlib.suppress(OSError):
        stored = current_checkpoints(root)
        doomed = outdated(stored[-1], keep - 1, _with_stored_best(root, spare)) if stored else []
        if doomed:
            sizes = [part.bytes for part in parts if not (root / FROZEN / part.file).exists()]
            sizes.append((stored[-1] / MANIFEST).stat().st_size)
            block = os.statvfs(root).f_frsize
            nbytes = sum(math.ceil(size / block) * block for size in sizes)
            return not delete_checkpoint(doomed[-1], MakesRoom(keep, nbytes))
    return False


def _with_stored_best(root: Path, spare: Collection[int]) -> Collection[int]:
    best = stored_best(root)
    return [*spare, step_of(best)] if best else spare


def prune(newest: Location, keep: int, spare: Collection[int]) -> list[str]:
    """Delete what the checkpoint ``newest`` replaces, and return the outcomes of ``delete_checkpoint``."""
    reason = Superseded(newest.parent, keep)

    # The oldest goes first, so that another process that prunes meanwhile still finds the newer ones.
    return [delete_checkpoint(path, reason) for path in reversed(outdated(newest, keep, spare))]


def outdated(newest: Location, keep: int, spare: Collection[int]) -> list[Location]:
    """Return the checkpoints that ``newest`` replaces, newest first.

    The ``keep`` newest intact checkpoints stay, counting ``newest``. So do finished models and the steps in ``spare``.
    Later steps stay without counting, because they are either abandoned or the work of this writer's replacement. A
    damaged checkpoint stays available for inspection until it is too old.
    """
    finished: Collection[int] = ()
    with contextlib.suppress(RunFolderError):  # the deletion reports it
        finished = finished_steps(newest.parent.parent)
    kept = {step_of(newest): newest}
    outdated_paths = []
    for path in reversed(list_checkpoints(newest.parent)):
        step = step_of(path)
        if number_of(path) >= number_of(newest) or is_users(path):
            continue
        if step in finished and not (step in kept and is_copy_of(kept[step], path)):
            if counts(path):
                kept.setdefault(step, path)
        elif step in kept or (len(kept) >= keep and step not in spare):
            outdated_paths.append(path)
        elif counts(path):
            kept[step] = path
    return outdated_paths
