"""What a folder of checkpoints holds: which files are Weft's, which checkpoints are intact, and what is left over."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection
from pathlib import Path

import msgspec
import psutil

from weft.errors import CheckpointError
from weft.resilience.checkpoint_files import PartReader, folder_store
from weft.resilience.checkpoint_folder import (
    ABANDONED,
    FROZEN,
    MANIFEST,
    NAME,
    L,
    Manifest,
    Part,
    checked_manifest,
    is_frozen,
    is_only_litter,
    list_checkpoints,
    names_in,
    path_of,
    read_encoded_manifest,
    step_of,
)
from weft.storage.bounded_json import decode_json
from weft.storage.bucket import BucketPath, Location

FRAMEWORK_MANIFEST = "weft.json"  # in the checkpoints that a framework writes under --recover
#: The names that workers give to their files. They are needed only if the manifest is missing or damaged.
PART_FILE = re.compile(r"(worker-\d+|slices-\d+-[0-9a-f]{16})\.safetensors")
MAX_REREAD_BYTES = 256 << 20  # workers may be waiting, and a host whose clock is ahead makes every file look changed


class FrameworkFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes of the files in a framework's checkpoint, by relative path. Earlier versions did not record them."""

    files: dict[str, int] = {}


def own_files(path: Location) -> set[str]:
    """Return the relative paths of a checkpoint's files, without its manifest. All other files are the user's."""
    if isinstance(path, Path) and os.path.exists(path / FRAMEWORK_MANIFEST):
        statuses = {str(file.relative_to(path)): file.lstat() for file in path.rglob("*") if not file.is_dir()}
        committed_at = statuses.pop(FRAMEWORK_MANIFEST).st_mtime_ns
        older = {name for name, status in statuses.items() if status.st_mtime_ns <= committed_at}
        return statuses.keys() & (_framework_files(path) or older)
    try:
        return {part.file for part in read_encoded_manifest(path).parts}
    except CheckpointError:
        return set(filter(PART_FILE.fullmatch, names_in(path)))


def _framework_files(path: Path) -> dict[str, int] | None:
    try:
        return decode_json((path / FRAMEWORK_MANIFEST).read_bytes(), FrameworkFiles).files
    except (OSError, msgspec.MsgspecError):
        return None


def is_users(path: Location) -> bool:
    """Return True if ``path`` is a link that the user has made, or another program's folder with a similar name."""
    if isinstance(path, Path) and os.path.islink(path):
        return True
    names = names_in(path)
    return bool(names) and not any(map(PART_FILE.fullmatch, names)) and not own_files(path)


def looks_intact(path: Location) -> bool:
    """Check a checkpoint's manifest and file sizes, and the checksums of the files that changed after its commit."""
    try:
        if isinstance(path, Path) and (sizes := _framework_files(path)) is not None:
            return all((path / name).stat().st_size == size for name, size in sizes.items())
        changed = _changed_parts(path, checked_manifest(path))
    except (CheckpointError, OSError):
        return False
    if sum(part.bytes for part in changed) > MAX_REREAD_BYTES:
        return True
    return not any(PartReader(folder_store(path), part, path).problems() for part in changed)


def _changed_parts(path: Location, manifest: Manifest) -> list[Part]:
    if isinstance(path, BucketPath):
        return []
    committed_at = (path / MANIFEST).stat().st_mtime_ns
    return [part for part in manifest.parts if path_of(path, part.file).stat().st_mtime_ns >= committed_at]


def is_copy_of(copy: Location, path: Location) -> bool:
    """Return True if ``copy`` looks intact, and has the content that the manifest of ``path`` describes."""
    if step_of(copy) != step_of(path):
        return False
    try:
        manifests = [read_encoded_manifest(each) for each in (copy, path)]
    except CheckpointError:
        return False

    # Earlier releases gave a copy of format 1 new checksums.
    if any(isinstance(crc32, int) for each in manifests for part in each.parts for crc32 in part.crc32.values()):
        for each in manifests:
            each.parts[:] = [msgspec.structs.replace(part, crc32={}) for part in each.parts]
    return manifests[0] == manifests[1] and counts(copy)


def best_step_of(path: Location) -> int:
    """Return the step that the checkpoint at ``path`` names as the best, or 0."""
    try:
        return read_encoded_manifest(path).best_step
    except CheckpointError:
        return 0


def stored_best(root: Path) -> Path | None:
    """Return the best checkpoint in ``root``. A better one may still be waiting for room."""
    return next((path for path in reversed(current_checkpoints(root)) if is_best(path)), None)


def is_best(path: Location) -> bool:
    """Return True if a checkpoint had the best metric when it was saved."""
    return 0 < step_of(path) == best_step_of(path)


def allocated_bytes(path: Path) -> int:
    """Return the disk space that deleting a checkpoint frees, without the files that it shares."""
    statuses = [(path / name).lstat() for name in {MANIFEST, *own_files(path)}.intersection(names_in(path))]
    return sum(512 * status.st_blocks for status in statuses if status.st_nlink == 1)


def current_checkpoints(root: L) -> list[L]:
    """Return the checkpoints that belong to the run's history, oldest first."""
    return [path for path in list_checkpoints(root) if not is_abandoned(path)]


def counts(path: Location) -> bool:
    """Return True if a checkpoint counts toward --keep."""
    return not is_abandoned(path) and looks_intact(path)


def is_abandoned(path: Location) -> bool:
    if isinstance(path, BucketPath):
        return ABANDONED in path.entries()
    return os.path.exists(path / ABANDONED)


def abandon_later(root: Location, resumed: Path) -> None:
    """Record that the run continues from the checkpoint ``resumed``, so that later ones no longer count toward --keep.

    Only their checksums may show their damage, and a save has no time to read them.
    """
    with contextlib.suppress(OSError):
        for path in list_checkpoints(root):
            if path.name == resumed.name and isinstance(path, Path) and is_abandoned(path) and path.samefile(resumed):
                (path / ABANDONED).unlink()  # the user has restored it
            elif step_of(path) > step_of(resumed) and not is_users(path) and not is_abandoned(path):
                (path / ABANDONED).write_bytes(b"")


def leftovers(root: L) -> list[L]:
    """Return the folders of interrupted saves and deletions, and those with nothing but litter."""
    paths = []
    for name in sorted(names_in(root)):
        if name.startswith(".removing-") or (name.startswith(".saving-") and not _is_being_written(name)):
            paths.append(root / name)
        elif NAME.fullmatch(name):
            names = names_in(root / name)
            is_partial = isinstance(root, BucketPath) and any(map(PART_FILE.fullmatch, names))
            if MANIFEST not in names and (is_partial or is_only_litter(names)):
                paths.append(root / name)
    return paths


def _is_being_written(staging: str) -> bool:
    """Return True if the folder named ``staging`` belongs to another process that is still alive on this host."""
    pid = staging.split("-")[2]
    return pid.isdecimal() and int(pid) != os.getpid() and psutil.pid_exists(int(pid))


def unused_frozen(root: L, ignored: Collection[Location] = ()) -> list[L]:
    """Return the frozen files that no checkpoint refers to, apart from the ``ignored`` checkpoints and saves."""
    unused = {name for name in names_in(root / FROZEN) if is_frozen(name) and name.endswith(".safetensors")}
    if not unused:
        return []
    if any(name.startswith(".saving-") and root / name not in ignored for name in names_in(root)):
        return []  # another writer may rely on any of them
    for path in set(list_checkpoints(root)).difference(ignored):
        try:
            unused -= {part.file for part in read_encoded_manifest(path).parts}
        except CheckpointError:  # the user may still restore that manifest
            return []
    return [root / FROZEN / name for name in sorted(unused)]
