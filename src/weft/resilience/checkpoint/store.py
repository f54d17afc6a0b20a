"""Saves, loads and verifies checkpoints. ``checkpoint_folder`` manages their files."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgspec
import torch

from weft.comm.link import Link, SoloLink
from weft.config import COMMON_PART
from weft.errors import CheckpointError, ConfigError
from weft.resilience.checkpoint.joint_save import together, write_and_commit
from weft.resilience.checkpoint.state import DTYPE_OF, Json, State, decode, decode_with, encode, encode_meta
from weft.resilience.checkpoint.stored_tensor import StoredTensor
from weft.resilience.checkpoint.writer import PartWriter
from weft.resilience.checkpoint_copies import is_disk_error
from weft.resilience.checkpoint_files import PartReader, Pieces, Staging, folder_store, problems_of, verified_manifest
from weft.resilience.checkpoint_folder import (
    Manifest,
    Part,
    Saved,
    check_name,
    checked_manifest,
    list_checkpoints,
    read_encoded_manifest,
)
from weft.resilience.deletion import Incomplete, delete_checkpoint
from weft.resilience.publishing import begin, make_room, publish
from weft.resilience.slice_index import SliceIndex, StoredSlice
from weft.storage.bucket import Location
from weft.storage.stores import Store

#: The keys of a part whose size grows with the model.
LARGE_STATE = (
    *("model", "optimizer", "optimizers", "exchange", "local", "compress", "evaluated"),
    *("task_state", "attributes", "objects"),
)


@dataclass(frozen=True)
class Checkpoint:
    """A verified checkpoint. Its tensors are on the CPU and are owned by the caller."""

    path: Location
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
    for name, state in parts.items():
        encode(name, state)  # reject unsupported values before any folder is created
    _check(list(parts), meta, keep)
    known = {"step": step, "world": world, "meta": meta, "keep": keep, "spare": spare}
    saved = save_jointly(root, parts, SoloLink(), known, PartWriter())
    assert saved is not None
    return replace(saved, seconds=time.perf_counter() - start)


def save_jointly(
    root: Path,
    parts: Mapping[str, State],
    link: Link,
    known: dict[str, Any],
    writer: PartWriter,
    share_outcome: bool = False,
) -> Saved | None:
    """Save a checkpoint from ranks that share a file system. All ranks but rank 0 return None.

    Args:
        root: The run's folder of checkpoints.
        parts: The state that this rank writes, by part name.
        known: The keyword arguments of ``commit``.
        share_outcome: Whether a failed commit raises on all ranks, instead of only on rank 0.
    """
    is_shared = True  # whether all ranks see a failure

    def finish(staging: Path, written: list[Part]) -> Saved:
        nonlocal is_shared
        is_shared = share_outcome or link.world == 1
        return commit(staging, written, **known)

    def attempt() -> Saved | None:
        staging = Path(together(link, lambda: str(begin(root, known["step"])) if link.rank == 0 else "")[0])
        write = partial(writer.write, parts, Staging(staging), link.rank)
        try:
            return write_and_commit(link, writer, write, partial(finish, staging), share_outcome)
        except BaseException:
            if link.rank == 0:
                delete_checkpoint(staging, Incomplete())
            raise

    try:
        return attempt()
    except CheckpointError as error:
        if not (is_shared and is_disk_error(error)):
            raise

        # Collect the sizes of all ranks' files, and try again if rank 0 can make room for them.
        measure = partial(writer.write, parts, DryRun(root / "step"), link.rank)
        delete = partial(make_room, root, keep=known.get("keep", 3), spare=known.get("spare", ()))
        has_room = write_and_commit(link, writer, measure, delete, share_outcome=True)
        if not together(link, lambda: has_room)[0]:
            raise
    return attempt()


class DryRun(Staging):
    """A ``Destination`` that writes nothing."""

    def add(self, part: Part, pieces: Pieces) -> Part:
        return part


def write_part(staging: Path, name: str, state: State) -> Part:
    """Write ``state`` durably to ``staging/NAME.safetensors``. Raise CheckpointError as ``save`` does."""
    return PartWriter().write({name: state}, Staging(staging), rank=0)[0]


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
    """Publish the checkpoint whose ``parts`` were written to ``staging``. See ``publishing.publish``."""
    _check([part.name for part in parts], meta, keep)
    return publish(staging, Manifest(step=step, world=world, meta=encode_meta(meta), parts=list(parts)), keep, spare)


def _check(names: Sequence[str], meta: Mapping[str, Json], keep: int) -> None:
    for name in names:
        check_name(name)
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise CheckpointError(
            f"Two processes wrote a checkpoint file named {twice[0]!r}. Give each file a unique name, such as "
            "worker-RANK."
        )
    encode_meta(meta)
    if keep < 1:
        raise ConfigError(f"keep={keep} would delete the checkpoint just saved. Keep at least 1.")


# ---- read


def load(path: Location, only: Collection[str] | None = None, lazy: Collection[str] = ()) -> Checkpoint:
    """Load and verify a checkpoint, or ``only`` the named parts.

    Under the keys ``lazy`` of each part, a ``StoredTensor`` stands for each tensor, and is verified when it is read.

    Raises:
        DamagedCheckpoint: If verification fails. The message names the file and the tensor.
        CheckpointError: If ``path`` is not a checkpoint, or has another format version.
    """
    return load_from(folder_store(path), checked_manifest(path), path, only, lazy)


def verify(path: Location) -> list[str]:
    """Return the problems of the checkpoint at ``path``. The list is empty if the checkpoint is intact."""
    try:
        return problems_of(path, read_encoded_manifest(path))
    except CheckpointError as error:
        return [error.message]


def newest_good(
    root: Location,
    only: Collection[str] | None = None,
    lazy: Collection[str] = (),
    check: Callable[[Location], Manifest] = verified_manifest,
) -> tuple[Checkpoint | None, list[str]]:
    """Return the newest valid checkpoint (or None), and the reason why each newer checkpoint was skipped.

    With ``lazy``, loading verifies only a part of a checkpoint, so ``check`` decides whether it is valid.
    """
    skipped: list[str] = []
    for path in reversed(list_checkpoints(root)):
        try:
            if lazy and isinstance(path, Path):  # from a bucket, only the tensors that are needed are downloaded
                check(path)
            return load(path, only, lazy), skipped
        except CheckpointError as error:
            skipped.append(error.message)
    return None, skipped


def read_manifest(path: Location) -> Manifest:
    """Read and verify only the manifest, which is fast. Raise the same errors as ``load``."""
    manifest = read_encoded_manifest(path)
    return msgspec.structs.replace(manifest, meta=decode(manifest.meta, {}))


def load_from(
    store: Store, manifest: Manifest, path: Location, only: Collection[str] | None = None, lazy: Collection[str] = ()
) -> Checkpoint:
    """Load a checkpoint or snapshot whose files are in ``store``. See ``load``."""
    readers = [PartReader(store, part, path) for part in manifest.parts]
    index = SliceIndex(readers)

    def load_part(reader: PartReader) -> State:
        tensors: dict[tuple[str, str], StoredTensor] = {}  # so that tied names get the same object
        read = cache(StoredTensor.read)

        def load_tensor(node: Json, is_lazy: bool = False) -> StoredTensor | torch.Tensor:
            tag, name = next(iter(node.items()))
            if (tag, name) not in tensors:
                entry = node if tag == "$sliced" else reader.table[name]
                shape = torch.Size(entry["shape"])
                full_slice = StoredSlice(reader, name, [0] * len(shape), shape)
                find = partial(index.find, shape) if tag == "$sliced" else lambda _: [full_slice]
                tensors[tag, name] = StoredTensor(name, shape, DTYPE_OF[entry["dtype"]], find, node.get("stride"))
            return tensors[tag, name] if is_lazy else read(tensors[tag, name])

        tree = reader.state
        if not (isinstance(tree, dict) and tree.keys() & lazy):
            return decode_with(tree, load_tensor)
        return {key: decode_with(node, partial(load_tensor, is_lazy=key in lazy)) for key, node in tree.items()}

    wanted = [each for each in readers if not each.part.has_slices and (only is None or each.part.name in only)]
    parts = {reader.part.name: load_part(reader) for reader in wanted}
    return Checkpoint(path, manifest.step, manifest.world, decode(manifest.meta, {}), parts)


def stored_model(loaded: Checkpoint) -> dict[str, Any]:
    """Return the model's state dict as it is evaluated. A schedule-free optimizer trains with other weights."""
    state: Any = loaded.parts[COMMON_PART]
    return {**state["model"], **state.get("evaluated", {})}
