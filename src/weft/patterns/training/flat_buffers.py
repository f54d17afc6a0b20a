"""Flat buffers with a view per parameter, so that an exchange is one collective call."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from weft.comm.link import Link
from weft.patterns.context import Resume


def flat_buffer(link: Link, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Zeros where the transport reduces them fastest: in shared memory, where ranks share a host; else on the device."""
    return link.allocate(numel, dtype) if device.type == "cpu" else torch.zeros(numel, dtype=dtype, device=device)


class FlatBuffers:
    """One flat buffer per dtype with a view for each parameter, so that an exchange is one call and not one per tensor.

    Those named in ``first`` lie in buffers of their own, before the others.
    """

    def __init__(self, params: Mapping[str, Tensor], link: Link, first: Collection[str] = ()) -> None:
        self.buffers: list[Tensor] = []
        self.views: dict[str, Tensor] = {}
        self.places: dict[str, tuple[int, int]] = {}  # which buffer, and where in it
        self.first = frozenset(first)
        kinds = {n: (n not in self.first, str(p.dtype)) for n, p in params.items()}
        for kind in sorted(set(kinds.values())):
            members = {n: p for n, p in params.items() if kinds[n] == kind}
            dtype = next(iter(members.values())).dtype
            device = next(iter(members.values())).device
            flat = flat_buffer(link, sum(p.numel() for p in members.values()), dtype, device)
            self.buffers.append(flat)
            offset = 0
            for name, p in members.items():
                self.views[name] = flat[offset : offset + p.numel()].view(p.shape)
                self.places[name] = len(self.buffers) - 1, offset
                offset += p.numel()
        self.views = {name: self.views[name] for name in params}  # in their order
        self.sums = self.buffers  # what is in use after an exchange

    def by_name(self, flats: Sequence[Tensor]) -> dict[str, Tensor]:
        """Views of tensors that are laid out as ``buffers`` are."""
        result = {}
        for name, view in self.views.items():
            k, start = self.places[name]
            result[name] = flats[k][start : start + view.numel()].view(view.shape)
        return result

    def all_reduce(self, link: Link, beside: Sequence[Tensor], number: int) -> None:
        """The sum over ranks, of ``beside`` too, in one exchange: the run's ``number``-th."""
        link.all_reduce([*self.buffers, *beside])

    def take_back(self, names: Iterable[str]) -> None:
        """What came for these parameters cannot be used in this step."""

    def state(self) -> dict[str, Any]:
        """What an exchange leaves behind, alike on all ranks."""
        return {}

    def own_state(self) -> dict[str, Any]:
        """What it leaves behind on this rank."""
        return {}

    def load(self, resume: Resume) -> None: ...


def fills_its_memory(p: Tensor) -> bool:
    """Its numbers lie by themselves, in order."""
    return p.is_contiguous() and p.untyped_storage().nbytes() == p.numel() * p.element_size()


def all_finite(tensors: Iterable[Tensor]) -> bool:
    """Whether all are numbers. Their sum tells it, but for finite ones whose sum is not."""
    return all(math.isfinite(t.sum().item()) or bool(t.isfinite().all()) for t in tensors)


def movable(params: Mapping[str, nn.Parameter]) -> dict[str, nn.Parameter]:
    """Those that may as well lie elsewhere: they fill their memory, and share it with no other."""
    places = Counter(p.untyped_storage().data_ptr() for p in params.values() if p.numel())
    return {n: p for n, p in params.items() if fills_its_memory(p) and places[p.untyped_storage().data_ptr()] <= 1}
