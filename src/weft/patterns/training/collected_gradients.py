"""Gradients on their way between autograd, which leaves one at each parameter, and an Update, which holds those that there are by name."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch
from torch import Tensor, nn

from weft.errors import TaskError
from weft.patterns.update import Dense, Entry, Rows, Update


def collect(params: Mapping[str, nn.Parameter], sparse: Collection[str], into: Update) -> Update:
    """The gradients, where autograd put them. A parameter without one gets no entry: zeros would make AdamW move it. ``sparse``: those of which rows travel."""
    for name, p in params.items():
        if name in sparse:
            into.entries[name] = sparse_rows(name, p)
        elif (grad := p.grad) is not None:
            if grad.is_sparse:  # of a parameter whose gradients were dense at first
                grad = p.grad = grad.to_dense()
            into.entries[name] = Dense(grad)
    return into


def put_back(update: Update, params: Mapping[str, nn.Parameter]) -> None:
    """Gives each parameter the gradient that ``update`` has for it, or none."""
    for name, p in params.items():
        entry = update.entries.get(name)
        if entry is None:
            p.grad = None
        elif isinstance(entry, Dense):
            if p.grad is not entry.tensor:
                p.grad = entry.tensor
        else:
            p.grad = coalesced(entry)


def coalesced(rows: Rows) -> Tensor:
    """A coalesced sparse tensor of ``rows``, whose indices must be sorted and unique."""
    return torch.sparse_coo_tensor(
        rows.indices[None], rows.values, rows.shape, is_coalesced=True, check_invariants=False
    )


def dense(entry: Entry) -> Tensor:
    return entry.tensor if isinstance(entry, Dense) else coalesced(entry).to_dense()


def sparse_rows(name: str, p: nn.Parameter) -> Rows:
    if p.grad is None:
        grad = torch.sparse_coo_tensor(torch.zeros(1, 0, dtype=torch.int64), p.new_zeros(0, *p.shape[1:]), p.shape)
    elif p.grad.is_sparse:
        grad = p.grad.coalesce()
    else:
        raise TaskError(
            f"parameter {name!r} had sparse gradients at first and now a dense one: use it only through sparse lookups, "
            "or make it dense (sparse=False)."
        )
    return Rows(grad.coalesce().indices()[0], grad.coalesce().values(), tuple(p.shape))
