"""Saves, loads, verifies and prunes the checkpoints in a folder."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import time
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
import psutil

from weft.config import fsync_directory
from weft.errors import CheckpointError, ConfigError, DamagedCheckpoint
from weft.resilience.checkpoint.disk import writing
from weft.resilience.checkpoint.parts import Part, check_name, read_tensors, write_tensors
from weft.resilience.checkpoint.state import Json, State, decode, encode, encode_meta
from weft.serialization.bounded_json import TOO_DEEP, decode_json, is_too_deep
from weft.utils.shell_commands import weft_command

VERSION = 1
MANIFEST = "manifest.json"


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The index of a checkpoint. ``world`` is the run's world size, and ``meta`` is the value passed to ``commit``."""

    step: int
    world: int
    meta: Json
    parts: list[Part]


@dataclass(frozen=True)
class Saved:
    path: Path
    bytes: int
    seconds: float


@dataclass(frozen=True)
class Checkpoint:
    """A verified checkpoint. Its tensors are on the CPU and are owned by the caller."""

    path: Path
    step: int
    world: int
    meta: dict[str, Json]
    parts: dict[str, State]


# ---- write


def save(
    root: Path,
    parts: Mapping[str, State],
    *,
    step: int,
    world: int,
    meta: Mapping[str, Json],
    keep: int = 3,
    spare: Collection[int] = (),
) -> Saved:
    """Write a checkpoint with one file per part under ``root``, then delete old ones (see ``commit``).

    ``meta`` holds whatever else a resumed run needs, such as the data position and earlier choices.

    Raises:
        CheckpointError: If ``parts`` or ``meta`` contains an unsupported value, or if writing fails. Older checkpoints
            are untouched, and temporary files are removed.

    Example:
        save(run / "checkpoints", {"worker-0": {"model": model.state_dict()}}, step=300, world=1, meta={"epoch": 2})
    """
    start = time.perf_counter()
    encoded = {name: encode(name, state) for name, state in parts.items()}
    _check(list(parts), meta, keep)
    staging = begin(root, step)
    try:
        written = [write_tensors(staging, name, tree, tensors) for name, (tree, tensors) in encoded.items()]
        saved = commit(staging, written, step=step, world=world, meta=meta, keep=keep, spare=spare)
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise
    return replace(saved, seconds=time.perf_counter() - start)


def begin(root: Path, step: int) -> Path:
    """Create the staging directory of a new checkpoint, and remove those that killed writers left behind.

    With several processes, the coordinator calls ``begin`` and shares the path. Each process calls ``write_part`` and
    sends its Part back, and the coordinator calls ``commit``. Only one checkpoint per root may be in progress.
    """
    with writing(root):
        root.mkdir(parents=True, exist_ok=True)
        fsync_directory(root.parent)
        leftovers = [path for path in root.glob(".saving-*") if not _is_being_written(path)]
        for leftover in (*leftovers, *root.glob(".removing-*")):
            shutil.rmtree(leftover, ignore_errors=True)
        staging = root / f".saving-{step:08d}-{os.getpid()}-{secrets.token_hex(4)}"
        staging.mkdir()
    return staging


def _is_being_written(staging: Path) -> bool:
    """Return True if the directory ``staging`` belongs to another process that is still alive on this host."""
    pid = staging.name.split("-")[2]
    return pid.isdecimal() and int(pid) != os.getpid() and psutil.pid_exists(int(pid))


def write_part(staging: Path, name: str, state: State) -> Part:
    """Write ``state`` durably to ``staging/NAME.safetensors``. Raise CheckpointError as ``save`` does."""
    check_name(name)
    return write_tensors(staging, name, *encode(name, state))


def commit(
    staging: Path,
    parts: Sequence[Part],
    *,
    step: int,
    world: int,
    meta: Mapping[str, Json],
    keep: int = 3,
    spare: Collection[int] = (),
) -> Saved:
    """Write the manifest, publish the checkpoint with an atomic rename, and delete old checkpoints.

    The ``keep`` newest intact checkpoints are kept, counting the new one. Here, intact means that the manifest and the
    file sizes are valid. The steps in ``spare`` are always kept. Intact checkpoints of later steps are also kept, so
    that a writer that was suspended cannot delete the work of its replacement. A damaged checkpoint stays available for
    inspection until it is too old.

    The ``seconds`` field of the result measures only this call.
    """
    start = time.perf_counter()
    _check([part.name for part in parts], meta, keep)
    manifest = Manifest(step=step, world=world, meta=encode_meta(meta), parts=list(parts))
    data = _seal(msgspec.json.format(msgspec.json.encode(manifest), indent=1)[1:])
    if is_too_deep(data):
        raise CheckpointError(f"Cannot save the state of step {step}: its {TOO_DEEP}. Flatten the state.")
    root, path = staging.parent, _free_name(staging.parent, step)
    with writing(path, len(data)):
        with (staging / MANIFEST).open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        fsync_directory(staging)
        os.rename(staging, path)
        fsync_directory(root)
    with writing(root):
        _prune(root, path, keep, spare)
    return Saved(path, len(data) + sum(part.bytes for part in parts), time.perf_counter() - start)


def _check(names: Sequence[str], meta: Mapping[str, Json], keep: int) -> None:
    for name in names:
        check_name(name)
    if twice := [name for name in set(names) if names.count(name) > 1]:
        raise CheckpointError(
            f"Two processes wrote a checkpoint file named {twice[0]!r}. Give each file a unique name, such as "
            "worker-RANK."
        )
    encode_meta(meta)
    if keep < 1:
        raise ConfigError(f"keep={keep} would delete the checkpoint just saved. Keep at least 1.")


def _free_name(root: Path, step: int) -> Path:
    """Return an unused path for a checkpoint of ``step``, because overwriting an existing one would not be atomic."""
    times = max((times for found, times, _ in _named(root) if found == step), default=0)
    return root / (f"step-{step:08d}-{times + 1}" if times else f"step-{step:08d}")


def _prune(root: Path, newest: Path, keep: int, spare: Collection[int]) -> None:
    own = _number(newest)[0]
    kept = {own}
    for path in reversed(list_checkpoints(root)):
        step, _ = _number(path)
        if path == newest:
            continue
        if step in kept or (len(kept) >= keep and step not in spare and not (step > own and _looks_intact(path))):
            _remove(path)
        elif _looks_intact(path):
            kept.add(step)


def _remove(path: Path) -> None:
    """Rename a checkpoint and then delete it, so that a partial deletion does not look like damage.

    ``begin`` removes any leftovers.
    """
    aside = path.with_name(f".removing-{path.name}-{secrets.token_hex(4)}")
    os.rename(path, aside)
    shutil.rmtree(aside, ignore_errors=True)


# ---- read


def load(path: Path, only: Collection[str] | None = None) -> Checkpoint:
    """Load and verify a checkpoint, or ``only`` the named parts.

    Raises:
        DamagedCheckpoint: If verification fails. The message names the file and the tensor.
        CheckpointError: If ``path`` is not a checkpoint, or has another format version.
    """
    checkpoint, problems = _read(path, only)
    if problems:
        more = f" (and {len(problems) - 3} more)" if len(problems) > 3 else ""
        raise _damaged(path, "; ".join(problems[:3]) + more)
    return checkpoint


def verify(path: Path) -> list[str]:
    """Return the problems of the checkpoint at ``path``. The list is empty if the checkpoint is intact."""
    try:
        return _read(path)[1]
    except CheckpointError as error:
        return [error.message]


def newest_good(root: Path, only: Collection[str] | None = None) -> tuple[Checkpoint | None, list[str]]:
    """Return the newest valid checkpoint (or None), and the reason why each newer checkpoint was skipped."""
    skipped: list[str] = []
    for path in reversed(list_checkpoints(root)):
        try:
            return load(path, only), skipped
        except CheckpointError as error:
            skipped.append(error.message)
    return None, skipped


def list_checkpoints(root: Path) -> list[Path]:
    """Return the committed checkpoints under ``root``, oldest first, without verifying them."""
    return [path for _, _, path in sorted(_named(root))]


def step_of(path: Path) -> int:
    """Return the step in a checkpoint's name."""
    return _number(path)[0]


def read_manifest(path: Path) -> Manifest:
    """Read and verify only the manifest, which is fast. Raise the same errors as ``load``."""
    try:
        data = (path / MANIFEST).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        raise CheckpointError(
            f"{path} is not a checkpoint, because it has no {MANIFEST}. Checkpoints are in RUN/checkpoints/step-*."
        ) from None
    except OSError as error:
        raise _damaged(path, f"{MANIFEST} cannot be read ({error.strerror})") from error
    head = _SEAL.match(data)
    if not head or data != _seal(data[head.end() :], int(head[1])):
        raise _damaged(path, f"{MANIFEST} does not match its checksum, or belongs to another program")
    if int(head[1]) != VERSION:
        raise CheckpointError(
            f"Checkpoint {path} has format {int(head[1])}, but this version of Weft reads format {VERSION}. Use the "
            "version of Weft that saved it."
        )
    try:
        manifest = decode_json(b"{" + data[head.end() :], Manifest)
    except msgspec.DecodeError as error:
        raise _damaged(path, f"{MANIFEST} cannot be read ({error})") from error
    return msgspec.structs.replace(manifest, meta=decode(manifest.meta, {}))


def _read(path: Path, only: Collection[str] | None = None) -> tuple[Checkpoint, list[str]]:
    manifest = read_manifest(path)
    problems = _wrong_files(path, manifest)
    parts: dict[str, State] = {}
    if not problems:
        for part in (p for p in manifest.parts if only is None or p.name in only):
            tensors, wrong = read_tensors(path / part.file, part)
            problems += wrong
            if not wrong:
                parts[part.name] = decode(part.state, tensors)
    return Checkpoint(path, manifest.step, manifest.world, manifest.meta, parts), problems


def _wrong_files(path: Path, manifest: Manifest) -> list[str]:
    """List the files that are missing, unexpected or of the wrong size."""
    expected = {part.file: part.bytes for part in manifest.parts}
    found = {entry.name: entry.stat(follow_symlinks=False).st_size for entry in os.scandir(path)}
    del found[MANIFEST]
    problems = [f"{name} is not in the manifest" for name in sorted(found.keys() - expected.keys())]
    for name, size in expected.items():
        if name not in found:
            problems.append(f"{name} is missing")
        elif found[name] != size:
            problems.append(f"{name} is {found[name]} bytes long, but {size} were saved")
    return problems


def _looks_intact(path: Path) -> bool:
    try:
        return not _wrong_files(path, read_manifest(path))
    except CheckpointError:
        return False


def _damaged(path: Path, why: str) -> DamagedCheckpoint:
    return DamagedCheckpoint(
        f"Checkpoint {path} is damaged: {why}. Restore it from a copy, or resume from an older one "
        f"({weft_command('ckpt', 'list', path.parent.parent)} shows which are good)."
    )


# ---- names and seal

_NAME = re.compile(r"step-(\d{8,})(?:-(\d+))?")


def _named(root: Path) -> Iterator[tuple[int, int, Path]]:
    if root.is_dir():
        yield from ((*_number(path), path) for path in root.iterdir() if _NAME.fullmatch(path.name))


def _number(path: Path) -> tuple[int, int]:
    """Parse a checkpoint's folder name into (step, save number). The first save of a step has the number 1."""
    match = _NAME.fullmatch(path.name)
    assert match
    return int(match[1]), int(match[2] or 1)


# The manifest's first line holds the CRC32 of the rest. The CRC is seeded with the version, so it covers that too.
_SEAL = re.compile(rb'\{"weft_checkpoint": (\d{1,9}), "crc32": "[0-9a-f]{8}",\n')


def _seal(body: bytes, version: int = VERSION) -> bytes:
    """Return the contents of a manifest file: a first line with the version and checksum, followed by ``body``.

    ``body`` is the manifest's JSON without its opening brace, which is part of the first line.
    """
    return b'{"weft_checkpoint": %d, "crc32": "%08x",\n' % (version, zlib.crc32(body, version)) + body
