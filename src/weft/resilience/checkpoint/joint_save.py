"""The protocol by which several ranks save one checkpoint or snapshot, and agree on its failure."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec

from weft.comm.link import Link, all_gather_object
from weft.errors import CheckpointError
from weft.resilience.checkpoint.state import State
from weft.resilience.checkpoint.writer import SLICES, merge_parts
from weft.resilience.checkpoint_copies import is_disk_error
from weft.resilience.checkpoint_folder import Part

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


def write_and_commit(
    link: Link,
    parts: Mapping[str, State],
    write: Callable[[], list[Part]],
    commit: Callable[[list[Part]], T],
    share_outcome: bool,
) -> T | None:
    """Call ``write`` on every rank, and then ``commit`` with all entries on rank 0. The other ranks return None.

    If a write fails, every rank raises a CheckpointError that names the failed rank. Only with ``share_outcome`` do the
    other ranks also learn of a failed commit.
    """
    # The entries grow with ranks times tensors, so they are compressed, and only rank 0 decodes them.
    replies = together(link, lambda: zlib.compress(msgspec.json.encode(write()), level=1))
    result = None

    def finish() -> None:
        nonlocal result
        if link.rank == 0:
            written = []
            for reply in msgspec.convert(replies, list[bytes]):
                written += msgspec.json.decode(zlib.decompress(reply), type=list[Part])
            result = commit(merge_parts(written, parts.get(SLICES, ())))

    together(link, finish) if share_outcome else finish()
    return result
