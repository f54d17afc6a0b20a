"""Compressed gossip (CHOCO-Gossip, Koloskova et al. 2019, arXiv 1902.00340).

Each peer tracks its neighbors' estimate of its model, and sends the compressed difference from that estimate. Any
compression error remains in the difference, so it is included in the next message. Each peer also tracks the weighted
mean of the estimates in its neighborhood.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.codecs.base import CodecKeys
from weft.codecs.factory import build_codec, preload_kernels
from weft.codecs.spec import CodecSpec, is_compressed
from weft.comm.link import Link
from weft.engine.gradients.flat_buffers import FlatBuffers


def compressible_names(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors that are worth compressing."""
    return [name for name, tensor in tensors.items() if is_compressed(tensor.shape) and tensor.is_floating_point()]


class CompressedMixing:
    """One peer's state for CHOCO-Gossip.

    Args:
        flat: The buffers that hold the model, with the tensors to compress placed first.
        pull: The consensus step size.
    """

    def __init__(self, link: Link, flat: FlatBuffers, spec: CodecSpec, pull: float, seed: int) -> None:
        self.link = link
        self.flat = flat
        self.pull = pull
        self.seed = seed
        kinds = dict.fromkeys(flat.places[name][0] for name in flat.views if name in flat.first)
        self.codecs = {
            k: build_codec(spec, [(name, view.shape) for name, view in flat.views.items() if flat.places[name][0] == k])
            for k in kinds
        }
        for k in kinds:
            preload_kernels(spec, flat.buffers[k])
        self.begin()

    def begin(self) -> None:
        """Reset the estimates to the model in ``flat``, which must be identical on all peers."""
        self.estimate = {k: self.flat.buffers[k].clone() for k in self.codecs}  # the neighbors' estimate of this peer
        self.mean_estimate = {
            k: flat.clone() for k, flat in self.estimate.items()
        }  # the weighted mean of the estimates

    def mix(
        self, round_index: int, beside: Sequence[Tensor], in_weights: Mapping[int, float], receivers: Collection[int]
    ) -> None:
        """Exchange compressed model differences with the neighbors, and move this peer's model toward theirs.

        Args:
            round_index: The index of the mixing round.
            beside: Additional tensors to mix without compression.
            in_weights: The mixing weight of each sender, by rank.
            receivers: The ranks that this peer sends to.
        """
        keys = CodecKeys(self.seed, round_index, self.link.rank)
        for k, codec in self.codecs.items():
            model = self.flat.buffers[k]
            estimate = self.estimate[k]
            mean_estimate = self.mean_estimate[k]
            received = self.link.collect(codec.encode(model - estimate, keys), in_weights, receivers)
            codec.add_to(estimate, received[self.link.rank], keys)
            for rank, payload in received.items():
                codec.add_to(mean_estimate, payload, keys._replace(rank=rank), alpha=in_weights[rank])
            model.add_(mean_estimate - estimate, alpha=self.pull)
        uncompressed = [flat for k, flat in enumerate(self.flat.buffers) if k not in self.codecs]
        self.link.mix([*beside, *uncompressed], in_weights, receivers)

    def state(self) -> dict[str, Any]:
        return {
            name: {str(k): flat for k, flat in flats.items()}
            for name, flats in (("told", self.estimate), ("heard", self.mean_estimate))
        }

    def load(self, state: Mapping[str, Any]) -> None:
        for name, flats in (("told", self.estimate), ("heard", self.mean_estimate)):
            torch._foreach_copy_(list(flats.values()), [state[name][str(k)].to(flat) for k, flat in flats.items()])
