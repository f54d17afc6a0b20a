"""Conversion between the parameters' ``grad`` attributes and an Update."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from weft.engine.model.memory_layout import in_layout_of
from weft.engine.update import Dense, Entry, SparseEntry, Update
from weft.errors import TaskError


def collect_gradients(
    params: Mapping[str, nn.Parameter], sparse: Collection[str], into: Update, in_order: bool = False
) -> Update:
    """Add the parameters' gradients to the update ``into``, and return that update.

    Dense gradients are not copied. The parameters named in ``sparse`` get ``SparseEntry`` entries. A dense parameter
    without a gradient gets no entry instead of zeros, because optimizers such as AdamW update a parameter even
    if its gradient is zero. See ``summed_rows`` for ``in_order``.
    """
    for name, p in params.items():
        if name in sparse:
            into.entries[name] = sparse_rows(name, p, in_order)
        elif (grad := p.grad) is not None:
            if grad.is_sparse:  # this parameter had dense gradients in the preflight
                grad = p.grad = in_layout_of(grad.to_dense(), p)
            into.entries[name] = Dense(grad)
    return into


def assign_gradients(update: Update, params: Mapping[str, nn.Parameter]) -> None:
    """Set each parameter's ``grad`` to its entry in ``update``, or to None if it has no entry."""
    for name, p in params.items():
        entry = update.entries.get(name)
        if entry is None:
            p.grad = None
        elif isinstance(entry, Dense):
            if p.grad is not entry.tensor:
                p.grad = in_layout_of(entry.tensor, p)
        else:
            p.grad = coalesced(entry)


def coalesced(rows: SparseEntry) -> Tensor:
    """Return ``rows`` as a coalesced sparse tensor. The indices must be sorted and unique."""
    return torch.sparse_coo_tensor(
        rows.indices[None], rows.values, rows.shape, is_coalesced=True, check_invariants=False
    )


def dense(entry: Entry) -> Tensor:
    return entry.tensor if isinstance(entry, Dense) else coalesced(entry).to_dense()


def sparse_rows(name: str, p: nn.Parameter, in_order: bool = False) -> SparseEntry:
    if p.grad is None:
        grad = torch.sparse_coo_tensor(p.new_zeros(1, 0, dtype=torch.int64), p.new_zeros(0, *p.shape[1:]), p.shape)
    elif p.grad.is_sparse:
        grad = p.grad
    else:
        raise TaskError(
            f"Parameter {name!r} had sparse gradients at first, but now has a dense one. Use it only in sparse "
            "lookups, or make it dense (sparse=False)."
        )
    return SparseEntry(*summed_rows(grad, in_order), tuple(p.shape))


def summed_rows(grad: Tensor, in_order: bool = False) -> tuple[Tensor, Tensor]:
    """Return the row indices and the values of ``grad.coalesce()``, in less time on a CPU.

    ``in_order`` allows a repeated row to be summed in the order of its entries. That is faster, but rounds differently.
    """
    values = grad._values()
    is_table = grad.dim() == values.dim() == 2 and values.numel() > 0
    if not (is_table and grad.is_cpu and grad.dtype == torch.float32):
        grad = grad.coalesce()
        return grad.indices()[0], grad.values()
    if in_order:
        ids, order = sort_ids(grad._indices()[0].numpy(), len(grad))
    else:  # the unstable sort of coalesce, and so its rounding
        ids, order = (each.numpy() for each in grad._indices()[0].sort())
    starts = np.flatnonzero(is_first(ids))
    sums = F.embedding_bag(torch.from_numpy(order), values, torch.from_numpy(starts), mode="sum")
    return torch.from_numpy(ids[starts]), sums


def sort_ids(ids: NDArray[Any], rows: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return int64 IDs in ``range(rows)`` in ascending order, and their former positions. The sort is stable."""
    bits = len(ids).bit_length()
    if rows << bits > 1 << 63:
        order = ids.argsort(kind="stable")
        return ids[order], order
    # NumPy sorts plain integers several times as fast as it sorts positions, so each key holds both.
    keys = np.sort(ids << bits | np.arange(len(ids)))
    return keys >> bits, keys & ((1 << bits) - 1)


def is_first(sorted_ids: NDArray[Any]) -> NDArray[Any]:
    """Return a mask of the first occurrence of each ID."""
    mask = np.ones(len(sorted_ids), bool)
    mask[1:] = sorted_ids[1:] != sorted_ids[:-1]
    return mask
