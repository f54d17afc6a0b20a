"""Helpers that split a script's global batches between workers."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map, tree_map_only, tree_unflatten

from weft.comm.link import Link, all_gather_object
from weft.engine.model.batch_placement import tensors_in
from weft.errors import DataError

MARK = "_weft_share"  # the attribute that tags a batch's tensors with their LocalBatch


class LocalBatch(NamedTuple):
    """The part of a global batch that one worker processes.

    Attributes:
        start: The index of the worker's first example in the global batch.
        stop: The index after the worker's last example.
        total: The size of the global batch.
        copies: The number of workers that process the same examples. This is 1 unless the batch is too small to split.
    """

    start: int
    stop: int
    total: int
    copies: int = 1

    @classmethod
    def of(cls, total: int, rank: int, world: int) -> LocalBatch:
        """Return the local batch of ``rank``.

        If there are fewer examples than workers, every worker takes the whole batch, because a script's loop cannot
        sit out a step.
        """
        if total < world:
            return cls(0, total, total, world)
        return cls(total * rank // world, total * (rank + 1) // world, total)

    @property
    def examples(self) -> float:
        """The number of examples that count toward this worker. A batch that all workers process is divided evenly."""
        return (self.stop - self.start) / self.copies


def mark(batch: Any, share: LocalBatch) -> None:
    """Tag the tensors in ``batch`` with their position in the global batch.

    The forward hook reads the tag to tell which batch it is given, even if the script prefetches batches.
    """
    for _, tensor in tensors_in(batch):
        setattr(tensor, MARK, tuple(share))


def marked_in(inputs: Any) -> LocalBatch | None:
    for _, tensor in tensors_in(inputs):
        if mark := getattr(tensor, MARK, None) or getattr(tensor._base, MARK, None):
            return LocalBatch(*mark)
    return None


def moved(batch: Any, device: torch.device) -> Any:
    if device.type == "cpu":
        return batch
    return tree_map(lambda part: part.to(device) if callable(getattr(part, "to", None)) else part, batch)


def slice_batch(batch: Any, share: LocalBatch, dim: int) -> Any:
    return tree_map_only(
        Tensor, lambda part: part.narrow(dim, share.start, share.stop - share.start).contiguous(), batch
    )


def rows_of(part: Any, dim: int) -> int:
    return part.size(dim) if isinstance(part, Tensor) and -part.dim() <= dim < part.dim() else 0


def broadcast_batch(batch: Any, link: Link, dim: int) -> tuple[Any, int]:
    """Broadcast rank 0's batch, and return it with its size. All ranks must pass batches of the same structure."""
    parts, form = tree_flatten(batch)
    if strange := [part for part in parts if not isinstance(part, Tensor | None)]:
        raise DataError(
            "run.split takes tensors, or tuples, lists and dicts of tensors, but got a value of type "
            f"{type(strange[0]).__name__}. Convert it to a tensor, or leave it out of the batch."
        )
    if len(rows := {rows_of(part, dim) for part in parts if part is not None}) != 1 or 0 in rows:
        raise DataError(
            f"run.split needs tensors with the same nonzero size along dim={dim}, but got sizes {sorted(rows)}."
        )
    if link.world > 1:
        shapes = all_gather_object(link, [None if part is None else [*part.shape] for part in parts])[0]
        parts = [
            part if part is None or link.rank == 0 else part.new_empty(shape) for part, shape in zip(parts, shapes)
        ]
        link.broadcast([part.detach().contiguous() for part in parts if part is not None])
    return tree_unflatten(parts, form), max(rows_of(part, dim) for part in parts)
