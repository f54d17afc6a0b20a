"""The files of a run's checkpoints: their names, manifests, atomic publication and pruning.

This module does not import torch, so that the launcher can write and copy checkpoints in the background.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
import psutil

from weft.errors import CheckpointError, DamagedCheckpoint
from weft.resilience.disk import writing
from weft.resilience.scoreboard import SCORES
from weft.storage.atomic import fsync_directory
from weft.storage.bounded_json import TOO_DEEP, decode_json, is_too_deep
from weft.storage.bucket import BucketPath, Location
from weft.storage.deletion import delete_checkpoint
from weft.utils.shell_commands import weft_command

VERSION = 2  # format 1 has no slices and no frozen files, and one checksum per tensor
MANIFEST = "manifest.json"
FROZEN = "frozen"  # the folder beside the checkpoints with the files that they share, and the prefix of those files
L = TypeVar("L", Path, BucketPath, Location)


class Region(msgspec.Struct, frozen=True, array_like=True):
    """A rectangular part of the tensor ``key``."""

    key: str
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]


class Part(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The manifest's entry for one file, which holds either a process's state or slices of the common state."""

    name: Annotated[str, msgspec.Meta(pattern=r"^\w[\w.-]*$")]
    bytes: int  # the size of the file
    header_bytes: int
    header_crc32: int
    crc32: dict[str, list[int] | int] = {}  # of each piece of each tensor
    state: Any  # the state's tree, with {"$tensor": name} in place of each tensor
    slices: dict[str, Region] = {}  # by name in the file

    @property
    def file(self) -> str:
        return file_of(self.name)


def check_name(name: str) -> None:
    if not re.fullmatch(r"\w[\w.-]*", name, re.ASCII):
        raise CheckpointError(
            f"{name!r} is not a valid name for a checkpoint file. Use only letters, digits, '_', '-' and '.', and do "
            "not start with '-' or '.'. An example is 'worker-0'."
        )


def file_of(name: str) -> str:
    return f"{name}.safetensors"


def is_frozen(file: str) -> bool:
    return file.startswith(f"{FROZEN}-")


def path_of(checkpoint: L, file: str) -> L:
    """Return the path of a checkpoint's file. A new frozen file stays in the staging folder until the commit."""
    if isinstance(checkpoint, BucketPath):
        return (checkpoint.parent / FROZEN if is_frozen(file) else checkpoint) / file
    if is_frozen(file) and not os.path.exists(checkpoint / file):
        shared = checkpoint.parent / FROZEN / file
        return shared if os.path.exists(shared) else checkpoint.resolve().parent / FROZEN / file  # for a link or "."
    return checkpoint / file


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The index of a checkpoint. ``world`` is the run's world size, and ``meta`` is the value passed to ``commit``."""

    step: int
    world: int
    meta: Any
    parts: list[Part]

    @property
    def bytes(self) -> int:
        return sum(part.bytes for part in self.parts)

    @property
    def best_step(self) -> int:
        """The step of the checkpoint that --keep-best keeps, or 0."""
        best = self.meta.get(SCORES, {}).get("best")
        return int(best["step"]) if best else 0


@dataclass(frozen=True)
class Saved:
    path: Path
    bytes: int
    seconds: float


def begin(root: Path, step: int) -> Path:
    """Create the staging directory of a new checkpoint, and remove those that killed writers left behind.

    With several processes, the coordinator calls ``begin`` and shares the path. Each process writes its files and
    sends their entries back, and the coordinator calls ``commit``. Only one checkpoint per root may be in progress.
    """
    with writing(root):
        root.mkdir(parents=True, exist_ok=True)
        fsync_directory(root.parent)
        for leftover in leftovers(root):
            delete_checkpoint(leftover, "incomplete")
        staging = root / f".saving-{step:08d}-{os.getpid()}-{secrets.token_hex(4)}"
        staging.mkdir()
    return staging


def leftovers(root: Path) -> list[Path]:
    """Return the folders of interrupted saves and deletions."""
    return [path for path in root.glob(".saving-*") if not _is_being_written(path)] + list(root.glob(".removing-*"))


def _is_being_written(staging: Path) -> bool:
    """Return True if the directory ``staging`` belongs to another process that is still alive on this host."""
    pid = staging.name.split("-")[2]
    return pid.isdecimal() and int(pid) != os.getpid() and psutil.pid_exists(int(pid))


def publish(staging: Path, manifest: Manifest, keep: int, spare: Collection[int] = ()) -> Saved:
    """Write the manifest, publish the checkpoint with an atomic rename, and delete old checkpoints.

    The ``keep`` newest intact checkpoints are kept, counting the new one. Here, intact means that the manifest and the
    file sizes are valid. The steps in ``spare`` are always kept. Intact checkpoints of later steps are also kept, so
    that a writer that was suspended cannot delete the work of its replacement. A damaged checkpoint stays available for
    inspection until it is too old.

    In the result, ``seconds`` measures only this call, and ``bytes`` excludes frozen files that were stored before.
    """
    start = time.perf_counter()
    step, parts = manifest.step, manifest.parts
    data = encode_manifest(manifest)
    if is_too_deep(data):
        raise CheckpointError(f"Cannot save the state of step {step}: its {TOO_DEEP}. Flatten the state.")
    root, path = staging.parent, free_name(staging.parent, step)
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
        prune(root, path, keep, spare)
        for unused in unused_frozen(root):
            delete_checkpoint(unused, "superseded")
    return Saved(path, len(data) + sum(part.bytes for part in written), time.perf_counter() - start)


def encode_manifest(manifest: Manifest) -> bytes:
    return _seal(msgspec.json.encode(manifest)[1:])


def free_name(root: L, step: int, lowest: int = 1) -> L:
    """Return an unused path for a checkpoint of ``step``, because overwriting an existing one would not be atomic."""
    times = max([lowest - 1, *(times for found, times, _ in _named(root) if found == step)])
    return root / (f"step-{step:08d}-{times + 1}" if times else f"step-{step:08d}")


def prune(root: Location, newest: Location, keep: int, spare: Collection[int]) -> None:
    own = _number(newest)[0]
    kept = {own}
    for path in reversed(list_checkpoints(root)):
        step, _ = _number(path)
        if path == newest:
            continue
        if step in kept or (len(kept) >= keep and step not in spare and not (step > own and _looks_intact(path))):
            # In a bucket, ``publish_upload`` deletes the files once the manifest is gone.
            delete_checkpoint(path / MANIFEST if isinstance(path, BucketPath) else path, "superseded")
        elif _looks_intact(path):
            kept.add(step)


def unused_frozen(root: Path, ignored: Collection[Path] = ()) -> list[Path]:
    """Return the frozen files that no checkpoint refers to, apart from the ``ignored`` checkpoints and saves."""
    unused = {path.name for path in (root / FROZEN).glob(f"{FROZEN}-*")}
    if not unused or set(root.glob(".saving-*")).difference(ignored):  # another writer may rely on any of them
        return []
    for path in set(list_checkpoints(root)).difference(ignored):
        try:
            unused -= {part.file for part in read_encoded_manifest(path).parts}
        except CheckpointError:  # the user may still restore that manifest
            return []
    return [root / FROZEN / name for name in sorted(unused)]


def list_checkpoints(root: L) -> list[L]:
    """Return the committed checkpoints under ``root``, oldest first, without verifying them."""
    return [path for _, _, path in sorted(_named(root)) if isinstance(path, Path) or MANIFEST in path.entries()]


def step_of(path: Location) -> int:
    """Return the step in a checkpoint's name."""
    return _number(path)[0]


def read_encoded_manifest(path: Location) -> Manifest:
    """Read and verify a manifest, without decoding its ``meta``. Raise CheckpointError if that fails."""
    try:
        data = (path / MANIFEST).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        raise CheckpointError(
            f"{path} is not a checkpoint, because it has no {MANIFEST}. Checkpoints are in RUN/checkpoints/step-*."
        ) from None
    except OSError as error:
        raise damaged(path, f"{MANIFEST} cannot be read ({error.strerror})") from error
    head = _SEAL.match(data)
    if not head or data != _seal(data[head.end() :], int(head[1])):
        raise damaged(path, f"{MANIFEST} does not match its checksum, or belongs to another program")
    if not 1 <= int(head[1]) <= VERSION:
        raise CheckpointError(
            f"Checkpoint {path} has format {int(head[1])}, but this version of Weft reads formats 1 to {VERSION}. "
            "Use the version of Weft that saved it."
        )
    try:
        return decode_json(b"{" + data[head.end() :], Manifest)
    except msgspec.DecodeError as error:
        raise damaged(path, f"{MANIFEST} cannot be read ({error})") from error


def wrong_files(path: Location, manifest: Manifest) -> list[str]:
    """List the files that are missing, unexpected or of the wrong size."""
    expected = {part.file: part.bytes for part in manifest.parts}
    if isinstance(path, BucketPath):
        stored = path.entries() | (path.parent / FROZEN).entries()
        found = {name: stored[name] for name in expected if name in stored}
    else:
        try:
            found = {entry.name: entry.stat(follow_symlinks=False).st_size for entry in os.scandir(path)}
        except OSError as error:
            return [f"its files cannot be listed ({error.strerror})"]
        for name in filter(is_frozen, expected):
            with contextlib.suppress(OSError):
                found[name] = path_of(path, name).lstat().st_size
    found.pop(MANIFEST, None)  # another process may be pruning this checkpoint
    problems = [f"{name} is not in the manifest" for name in sorted(found.keys() - expected.keys())]
    for name, size in expected.items():
        if name not in found:
            problems.append(f"{name} is missing")
        elif found[name] != size:
            problems.append(f"{name} is {found[name]} bytes long, but {size} were saved")
    return problems


def checked_manifest(path: Location, check: Callable[[Location, Manifest], list[str]] = wrong_files) -> Manifest:
    """Return a checkpoint's manifest. Raise DamagedCheckpoint if ``check`` finds problems with its files."""
    manifest = read_encoded_manifest(path)
    problems = check(path, manifest)
    if problems:
        raise damaged(path, *problems)
    return manifest


def _looks_intact(path: Location) -> bool:
    try:
        return not wrong_files(path, read_encoded_manifest(path))
    except CheckpointError:
        return False


def damaged(path: Location, *problems: str) -> DamagedCheckpoint:
    why = "; ".join(problems[:3])
    if len(problems) > 3:
        why += f" (and {len(problems) - 3} more)"
    return DamagedCheckpoint(
        f"Checkpoint {path} is damaged: {why}. Restore it from a copy, or resume from an older one "
        f"({weft_command('ckpt', 'list', path.parent.parent)} shows which are good)."
    )


# ---- names and seal

NAME = re.compile(r"step-(\d{8,})(?:-(\d+))?")


def _named(root: L) -> Iterator[tuple[int, int, L]]:
    name: str
    names: Collection[str] = ()
    if isinstance(root, BucketPath):
        names = root.entries()
    elif root.is_dir():
        names = os.listdir(root)
    for name in filter(NAME.fullmatch, names):
        step, times = _number(root / name)
        yield step, times, root / name


def _number(path: Location) -> tuple[int, int]:
    """Parse a checkpoint's folder name into (step, save number). The first save of a step has the number 1."""
    match = NAME.fullmatch(path.name)
    assert match
    return int(match[1]), int(match[2] or 1)


# The manifest's first line holds the CRC32 of the rest. The CRC is seeded with the version, so it covers that too.
_SEAL = re.compile(rb'\{"weft_checkpoint": (\d{1,9}), "crc32": "[0-9a-f]{8}",\n')


def _seal(body: bytes, version: int = VERSION) -> bytes:
    """Return the contents of a manifest file: a first line with the version and checksum, followed by ``body``.

    ``body`` is the manifest's JSON without its opening brace, which is part of the first line.
    """
    return b'{"weft_checkpoint": %d, "crc32": "%08x",\n' % (version, zlib.crc32(body, version)) + body
