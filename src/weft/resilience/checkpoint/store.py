"""Saves, loads and verifies checkpoints. ``checkpoint_folder`` manages their files."""

from __future__ import annotations

import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from weft.errors import CheckpointError, ConfigError
from weft.resilience.checkpoint.parts import read_tensors, write_tensors
from weft.resilience.checkpoint.state import Json, State, decode, encode, encode_meta
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    Saved,
    begin,
    check_name,
    damaged,
    list_checkpoints,
    publish,
    read_encoded_manifest,
    wrong_files,
)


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
    """Publish the checkpoint whose ``parts`` were written to ``staging``. See ``checkpoint_folder.publish``."""
    _check([part.name for part in parts], meta, keep)
    return publish(staging, Manifest(step=step, world=world, meta=encode_meta(meta), parts=list(parts)), keep, spare)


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
        raise damaged(path, "; ".join(problems[:3]) + more)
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


def read_manifest(path: Path) -> Manifest:
    """Read and verify only the manifest, which is fast. Raise the same errors as ``load``."""
    manifest = read_encoded_manifest(path)
    return msgspec.structs.replace(manifest, meta=decode(manifest.meta, {}))


def _read(path: Path, only: Collection[str] | None = None) -> tuple[Checkpoint, list[str]]:
    manifest = read_manifest(path)
    problems = wrong_files(path, manifest)
    parts: dict[str, State] = {}
    if not problems:
        for part in (p for p in manifest.parts if only is None or p.name in only):
            tensors, wrong = read_tensors(path / part.file, part)
            problems += wrong
            if not wrong:
                parts[part.name] = decode(part.state, tensors)
    return Checkpoint(path, manifest.step, manifest.world, manifest.meta, parts), problems
