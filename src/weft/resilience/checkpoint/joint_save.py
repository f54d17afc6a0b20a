"""The protocol by which several ranks save one checkpoint or snapshot, and agree on its failure."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec
import torch

from weft.comm.link import Link, all_gather_object
from weft.errors import CheckpointError
from weft.resilience.checkpoint.writer import PartWriter
from weft.resilience.checkpoint_copies import is_disk_error
from weft.resilience.checkpoint_folder import Part
from weft.resilience.intervals import RETRY_S

T = TypeVar("T")


def together(link: Link, work: Callable[[], Any]) -> list[Any]:
    """Return the result of ``work`` on each rank. If it raises CheckpointError on any rank, raise that on all."""
    if link.world == 1:
        return [work()]
    try:
        reply = [work(), "", True]
    except CheckpointError as error:
        reply = [None, f"Worker {link.rank}: {error.message}", is_disk_error(error)]
    results, errors, by_disk = zip(*all_gather_object(link, reply), strict=True)
    if any(errors):
        raise CheckpointError("; ".join(filter(None, errors))) from (OSError() if all(by_disk) else None)
    return list(results)


def retry(save: Callable[[], bool], wait_s: float) -> bool:
    """Repeat ``save`` until it returns True. Ranks count their attempts, so that all give up together."""
    for _ in range(round(wait_s / RETRY_S)):
        time.sleep(RETRY_S)  # in this package, the heartbeat reports it as saving
        if save():
            return True
    return False


def write_and_commit(
    link: Link,
    writer: PartWriter,
    write: Callable[[], list[Part]],
    commit: Callable[[list[Part]], T],
    share_outcome: bool,
) -> T | None:
    """Call ``write`` on every rank, and then ``commit`` with all entries on rank 0. The other ranks return None.

    If a write fails, every rank raises a CheckpointError that names the failed rank. Only with ``share_outcome`` do the
    other ranks also learn of a failed commit. ``write`` must use ``writer``.
    """
    replies = together(link, lambda: [msgspec.json.encode(write()).decode(), len(writer.expected)])
    stored = _count_stored(link, writer, num_keys=replies[0][1])
    result = None

    def finish() -> None:
        nonlocal result
        if link.rank == 0:
            check_complete(writer.expected, stored)
            entries = [part for text, _ in replies for part in msgspec.json.decode(text, type=list[Part])]
            result = commit(list({part.name: part for part in entries}.values()))  # hosts may have the same files

    together(link, finish) if share_outcome else finish()
    return result


def _count_stored(link: Link, writer: PartWriter, num_keys: int) -> list[int]:
    """Return how many elements all ranks together have written of each tensor that rank 0 expects."""
    if not num_keys:
        return []
    hashes = list(map(_hash, writer.expected)) if link.rank == 0 else [0] * num_keys
    keys = torch.tensor(hashes, dtype=torch.int64, device="cpu")
    link.broadcast([keys])
    written = {_hash(key): count for key, count in writer.written.items()}
    counts = torch.tensor([written.get(key, 0) for key in keys.tolist()], dtype=torch.int64, device="cpu")
    link.all_reduce([counts])
    return counts.tolist()


def _hash(key: str) -> int:
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), signed=True)


def check_complete(expected: Mapping[str, int], stored: list[int]) -> None:
    for (key, numel), count in zip(expected.items(), stored, strict=True):
        if count < numel:
            raise CheckpointError(
                f"Cannot save {key}, because the workers wrote {count} of its {numel} elements. Make sure that the "
                "model and the optimizer have the same tensors on every worker."
            )
