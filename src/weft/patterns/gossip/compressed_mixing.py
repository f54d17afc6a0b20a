"""Mixing by few bytes: peers send how far their models have moved from what their neighbours know of them, made small by a codec (CHOCO-Gossip, Koloskova et al. 2019, arXiv 1902.00340).

Each peer keeps what its neighbours know of it, and the weighted mean of what it knows of them. What a codec leaves out of one message is still missing from what they know, and
so is part of the next.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.codecs.base import Keys
from weft.codecs.factory import build_codec
from weft.codecs.spec import Spec, is_compressed
from weft.comm.link import Link
from weft.patterns.training.flat_buffers import FlatBuffers


def large_ones(tensors: Mapping[str, Tensor]) -> list[str]:
    """Those that are worth compressing; the others travel whole."""
    return [name for name, tensor in tensors.items() if is_compressed(tensor.shape) and tensor.is_floating_point()]


class CompressedMixing:
    """``flat``: laid out with the large ones first. ``pull``: how far a peer goes at once towards what its neighbours have."""

    def __init__(self, link: Link, flat: FlatBuffers, spec: Spec, pull: float, seed: int) -> None:
        self.link, self.flat, self.pull, self.seed = link, flat, pull, seed
        kinds = dict.fromkeys(flat.places[name][0] for name in flat.views if name in flat.first)
        self.codecs = {
            k: build_codec(spec, [(name, view.shape) for name, view in flat.views.items() if flat.places[name][0] == k])
            for k in kinds
        }
        self.begin()

    def begin(self) -> None:
        """All peers have the model that is in ``flat``, and know it."""
        self.told = {k: self.flat.buffers[k].clone() for k in self.codecs}  # what neighbours know of this peer
        self.heard = {k: flat.clone() for k, flat in self.told.items()}  # the weighted mean of what it knows of them

    def mix(self, number: int, beside: Sequence[Tensor], takes: Mapping[int, float], gives: Collection[int]) -> None:
        """``beside`` travels whole."""
        keys = Keys(self.seed, number, self.link.rank)
        for k, codec in self.codecs.items():
            model, told, heard = self.flat.buffers[k], self.told[k], self.heard[k]
            given = self.link.collect(codec.encode(model - told, keys), takes, gives)
            codec.add_to(told, given[self.link.rank], keys)
            for rank, payload in given.items():
                codec.add_to(heard, payload, keys._replace(rank=rank), alpha=takes[rank])
            model.add_(heard - told, alpha=self.pull)
        whole = [flat for k, flat in enumerate(self.flat.buffers) if k not in self.codecs]
        self.link.mix([*beside, *whole], takes, gives)

    def state(self) -> dict[str, Any]:
        return {
            name: {str(k): flat for k, flat in flats.items()}
            for name, flats in (("told", self.told), ("heard", self.heard))
        }

    def load(self, state: Mapping[str, Any]) -> None:
        for name, flats in (("told", self.told), ("heard", self.heard)):
            torch._foreach_copy_(list(flats.values()), [state[name][str(k)].to(flat) for k, flat in flats.items()])
