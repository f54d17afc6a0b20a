"""Writing a snapshot to disk, and verifying and copying checkpoints, all without torch."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from weft.errors import CheckpointError
from weft.machine.linux import drop_cached_pages
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    Saved,
    begin,
    damaged,
    file_of,
    publish,
    read_encoded_manifest,
    wrong_files,
)
from weft.resilience.disk import writing
from weft.resilience.snapshots import DATA_OFFSET, Slot, Snapshot, SnapshotPart
from weft.storage.bounded_json import decode_json

CHUNK_BYTES = 4 << 20
_ONE_AT_A_TIME = threading.Lock()  # ``begin`` removes the other staging folders of this process


def write_snapshot(slot: Slot, snapshot: Snapshot, root: Path, keep: int) -> Saved:
    """Add checksums to a snapshot, and publish it as a checkpoint in ``root``. The caller must have locked ``slot``."""
    begun = time.perf_counter()
    with _ONE_AT_A_TIME, _staging(root, snapshot.step) as staging:
        parts = [_write_part(slot, part, staging / file_of(part.name)) for part in snapshot.parts]
        manifest = Manifest(step=snapshot.step, world=snapshot.world, meta=snapshot.meta, parts=parts)
        return replace(publish(staging, manifest, keep, snapshot.spare), seconds=time.perf_counter() - begun)


def _write_part(slot: Slot, part: SnapshotPart, path: Path) -> Part:
    offset = part.offset

    def transfer(count: int) -> bytes:
        nonlocal offset
        data = slot.read(count, offset)
        offset += len(data)
        file.write(data)
        return data

    with writing(path, part.bytes), path.open("wb") as file:
        header = transfer(part.header_bytes)
        crc32 = _checksums(header, transfer)
        file.flush()
        os.fsync(file.fileno())
    sizes = {"bytes": part.bytes, "header_bytes": part.header_bytes, "header_crc32": zlib.crc32(header)}
    return Part(name=part.name, crc32=crc32, state=part.state, **sizes)


def _checksums(header: bytes, read: Callable[[int], bytes]) -> dict[str, int]:
    """Return the CRC32 of each tensor that a safetensors ``header`` lists. ``read`` returns the next bytes."""
    result = {}
    for name, entry in decode_json(header[8:]).items():
        if "data_offsets" in entry:
            first, end = entry["data_offsets"]
            result[name] = 0
            for at in range(first, end, CHUNK_BYTES):
                result[name] = zlib.crc32(read(min(CHUNK_BYTES, end - at)), result[name])
    return result


def stage_checkpoint(path: Path, slot: Slot, sequence: int, spare: Collection[int] = ()) -> None:
    """Verify a checkpoint, and put it into an empty slot as a snapshot."""
    manifest, parts, offset = verified_manifest(path), [], DATA_OFFSET
    for part in manifest.parts:
        with (path / part.file).open("rb") as file:
            slot.write(offset, iter(partial(file.read, CHUNK_BYTES), b""))
        parts.append(SnapshotPart(part.name, offset, part.header_bytes, part.bytes, part.state))
        offset += part.bytes
    slot.commit(
        Snapshot(step=manifest.step, world=manifest.world, meta=manifest.meta, parts=parts, spare=[*spare]), sequence
    )


def copy_snapshot(source: Slot, snapshot: Snapshot, target: Slot, sequence: int) -> None:
    """Copy the snapshot of the locked slot ``source`` into an empty slot."""
    end = max(part.offset + part.bytes for part in snapshot.parts)
    target.write(
        DATA_OFFSET, (source.read(min(CHUNK_BYTES, end - at), at) for at in range(DATA_OFFSET, end, CHUNK_BYTES))
    )
    target.commit(snapshot, sequence)


def verified_manifest(path: Path) -> Manifest:
    """Return a checkpoint's manifest after verifying all its files. Raise CheckpointError if it is damaged."""
    manifest = read_encoded_manifest(path)
    try:
        problems = wrong_files(path, manifest)
    except OSError as error:
        raise damaged(path, f"its files cannot be listed ({error.strerror})") from error
    if problems:
        raise damaged(path, problems[0])
    _verify_parts(path, manifest, path)
    return manifest


def _verify_parts(folder: Path, manifest: Manifest, shown: Path) -> None:
    for part in manifest.parts:
        try:
            with (folder / part.file).open("rb") as file:
                header = file.read(part.header_bytes)
                if zlib.crc32(header) != part.header_crc32 or _checksums(header, file.read) != part.crc32:
                    raise damaged(shown, f"{part.file} does not match its checksums")
        except OSError as error:
            raise damaged(shown, f"{part.file} cannot be read ({error.strerror})") from error


def copy_checkpoint(path: Path, root: Path, keep: int, spare: Collection[int]) -> Saved:
    """Copy a checkpoint to ``root``, and publish the copy only after reading it back and verifying its checksums."""
    manifest = read_encoded_manifest(path)
    with _staging(root, manifest.step) as staging:
        for part in manifest.parts:
            with writing(staging / part.file, part.bytes):
                shutil.copyfile(path / part.file, staging / part.file)
                with (staging / part.file).open("rb") as file:
                    os.fsync(file.fileno())
                    drop_cached_pages(file.fileno())  # verify the disk, not the cache
        _verify_parts(staging, manifest, path)
        return publish(staging, manifest, keep, spare)


@contextlib.contextmanager
def _staging(root: Path, step: int) -> Iterator[Path]:
    staging = begin(root, step)
    try:
        yield staging
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise


def is_disk_error(error: CheckpointError) -> bool:
    """Return True if a save failed because of the disk, so that it may succeed later."""
    return isinstance(error.__cause__, OSError)
