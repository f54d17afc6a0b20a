"""The files of a run's checkpoints: their names and manifests.

This module does not import torch, so that the launcher can write and copy checkpoints in the background.
"""

from __future__ import annotations

import contextlib
import os
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec

from weft.errors import CheckpointError, DamagedCheckpoint
from weft.resilience.scoreboard import SCORES
from weft.storage.bounded_json import decode_json
from weft.storage.bucket import BucketPath, Location
from weft.utils.shell_commands import weft_command

# Format 2 has the states, slice tables and checksums in the manifest, instead of in the files' headers. Format 1 also
# has no slices and no frozen files, and one checksum per tensor. A copy keeps the entries and files of its original.
VERSION = 3
MANIFEST = "manifest.json"
FROZEN = "frozen"  # the folder beside the checkpoints with the files that they share, and the prefix of those files
PRUNED = ".pruned"  # marks the folder of a deleted checkpoint that still holds the user's files
ABANDONED = ".abandoned"  # marks a checkpoint that the run skipped, to continue from an earlier one
PROVISIONAL = "provisional"  # the key in a checkpoint's meta, see ``Manifest.is_provisional``
#: Files without value, which go with their folder: Weft's marks, and what file managers leave behind.
LITTER = re.compile(rf"\{PRUNED}|\{ABANDONED}|\.DS_Store|\._.+|\.directory|Thumbs\.db|[Dd]esktop\.ini")
L = TypeVar("L", Path, BucketPath, Location)
#: Selects a part of a tensor of any shape. Each (dim, index, count) keeps one of ``count`` chunks, as in torch.chunk.
Cuts = tuple[tuple[int, int, int], ...]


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
    keys: tuple[str, str] | None = None  # the lowest and the highest key of its slices
    cuts: list[Cuts] = []  # the distinct ones among its slices
    patch: str = ""  # for a frozen file, the part with newer values of some of its slices

    # Only in formats 1 and 2. ``PartReader`` provides these for all formats.
    crc32: dict[str, list[int] | int] = {}
    state: Any = None
    slices: dict[str, Region] = {}

    @property
    def has_slices(self) -> bool:
        return bool(self.keys or self.slices)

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

    def updated(self, entries: Iterable[Part]) -> Manifest:
        """Return the manifest with new ``entries`` for some of its files."""
        by_name = {part.name: part for part in entries}
        return msgspec.structs.replace(self, parts=[by_name.get(part.name, part) for part in self.parts])

    @property
    def best_step(self) -> int:
        """The step of the checkpoint that --keep-best keeps, or 0."""
        best = self.meta.get(SCORES, {}).get("best")
        return int(best["step"]) if best else 0

    @property
    def is_provisional(self) -> bool:
        """Whether it was saved before a monitored evaluation, so that the save with the scores replaces it."""
        return PROVISIONAL in self.meta


@dataclass(frozen=True)
class Saved:
    path: Path
    bytes: int
    seconds: float
    deletions: Sequence[str] = ()  # the outcomes of ``delete_checkpoint`` for what it has replaced


def encode_manifest(manifest: Manifest) -> bytes:
    return _seal(msgspec.json.encode(manifest)[1:])


def free_name(root: L, step: int, lowest: int = 1, digits: int = 8) -> L:
    """Return an unused path for a checkpoint of ``step``, because overwriting an existing one would not be atomic.

    Args:
        lowest: The lowest number that it may have among the checkpoints of this step. Number 1 has no suffix.
        digits: The width to which the step is padded with zeros.
    """
    times = max([lowest - 1, *(times for named_step, times, _ in _named(root) if named_step == step)])
    return root / (f"step-{step:0{digits}d}-{times + 1}" if times else f"step-{step:0{digits}d}")


def provisional_name(step: int) -> str:
    """Return the name with the save number 0, which sorts before the step's usual name and leaves that free."""
    return f"step-{step:08d}-0"


def name_for(manifest: Manifest, root: L, lowest: int = 1) -> L:
    """Return the path at which to publish ``manifest``. See ``free_name``."""
    provisional = provisional_name(manifest.step)
    if manifest.is_provisional and lowest == 1 and provisional not in names_in(root):
        return root / provisional
    return free_name(root, manifest.step, lowest)


def list_checkpoints(root: L) -> list[L]:
    """Return the committed checkpoints under ``root``, oldest first, without verifying them."""
    return [path for _, _, path in sorted(_named(root)) if is_committed(path)]


def is_committed(path: Location) -> bool:
    """Return True if the folder ``path`` holds a checkpoint, which may be damaged."""
    if isinstance(path, BucketPath):
        return MANIFEST in path.entries()
    if os.path.exists(path / MANIFEST):
        return True
    names = names_in(path)
    return PRUNED not in names and not is_only_litter(names)


def is_only_litter(names: Collection[str]) -> bool:
    return bool(names) and all(map(LITTER.fullmatch, names))


def names_in(path: Location) -> Collection[str]:
    """Return the entries of a folder, or none if it cannot be listed."""
    if isinstance(path, BucketPath):
        return path.entries()
    try:
        return os.listdir(path)
    except OSError:
        return ()


def step_of(path: Location) -> int:
    """Return the step in a checkpoint's name."""
    return number_of(path)[0]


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
    """List the files that are missing or of the wrong size. Files that the manifest does not name are ignored."""
    expected = {part.file: part.bytes for part in manifest.parts}
    if isinstance(path, BucketPath):
        stored = path.entries() | (path.parent / FROZEN).entries()
        sizes = {name: stored[name] for name in expected if name in stored}
    else:
        sizes = {}
        for name in expected:
            with contextlib.suppress(OSError):
                sizes[name] = path_of(path, name).lstat().st_size
    problems = []
    for name, size in expected.items():
        if name not in sizes:
            problems.append(f"{name} is missing")
        elif sizes[name] != size:
            problems.append(f"{name} is {sizes[name]} bytes long, but {size} were saved")
    return problems


def checked_manifest(path: Location, check: Callable[[Location, Manifest], list[str]] = wrong_files) -> Manifest:
    """Return a checkpoint's manifest. Raise DamagedCheckpoint if ``check`` finds problems with its files."""
    manifest = read_encoded_manifest(path)
    problems = check(path, manifest)
    if problems:
        raise damaged(path, *problems)
    return manifest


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
        step, times = number_of(root / name)
        yield step, times, root / name


def number_of(path: Location) -> tuple[int, int]:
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
