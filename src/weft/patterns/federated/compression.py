"""Compression of the tensors that clients send and receive. Small tensors stay uncompressed."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from weft.codecs.base import Codec, CodecKeys
from weft.codecs.factory import build_codec, preload_kernels
from weft.codecs.spec import NONE, CodecSpec, is_compressed, parse
from weft.data.seeding import key_int
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.client_updates import ClientUpdates

SERVER = 0  # the server's ID in random keys; client IDs start at 1


class CodecGroup(NamedTuple):
    """The large tensors of one dtype, which are encoded together."""

    places: list[int]  # indices into the list of all parameters
    codec: Codec


class ClientCompression:
    """A compressed transfer of parameters or updates between the server and the clients.

    Args:
        params: The model's trainable parameters.
        spec: The codec to use.
        excluded: The names of the parameters that stay on the clients and are never sent.
        seed: The seed for randomized codecs.
        rounds: The number of rounds in the run, for codecs with a warmup.
        feedback: Whether each client adds its compression error to its next update (error feedback). Only applies to
            biased codecs.
    """

    def __init__(
        self,
        params: Mapping[str, nn.Parameter],
        spec: CodecSpec,
        excluded: Collection[str] = (),
        *,
        seed: int,
        rounds: int = 0,
        feedback: bool = False,
    ) -> None:
        self.seed = seed
        self.warmup = spec.warmup(rounds)
        large = [(k, n, p) for k, (n, p) in enumerate(params.items()) if is_compressed(p.shape) and n not in excluded]
        self.parts: list[CodecGroup] = []
        held: dict[str, Tensor] = {}
        for dtype in dict.fromkeys(p.dtype for _, _, p in large):
            members = [(k, n, p.shape) for k, n, p in large if p.dtype == dtype]
            codec = build_codec(spec, [(name, shape) for _, name, shape in members])
            self.parts.append(CodecGroup([k for k, _, _ in members], codec))
            like = large[0][2]
            held[str(dtype)] = torch.zeros(sum(s.numel() for _, _, s in members), dtype=dtype, device=like.device)
            preload_kernels(spec, held[str(dtype)])
        #: The error-feedback residuals of each client, by part.
        self.unsent = ClientState(held) if feedback and spec.choice.biased else None
        self.zeros = list(held.values())
        self.payloads: list[Tensor] = []  # what the latest call to ``transmit`` sent, by part

    def transmit(self, tensors: Sequence[Tensor], number: int, client: int | None = None) -> None:
        """Simulate a compressed transfer by overwriting ``tensors`` with the values that the receiver would decode.

        Args:
            tensors: One tensor per parameter. Those that are not compressed stay unchanged.
            number: The zero-based round number.
            client: The sending client, or None if the server is the sender.
        """
        keys = CodecKeys(self.seed, number, SERVER if client is None else client + 1)
        residuals = None if self.unsent is None or client is None else self.unsent.get(client, self.zeros)
        new_residuals = []
        self.payloads = []
        for k, part in enumerate(self.parts):
            members = [tensors[place] for place in part.places]
            self._warm_up(part, number)
            flat = torch.cat([t.reshape(-1) for t in members])
            if residuals is None:
                payload = part.codec.encode(flat, keys)
            else:
                new_residuals.append(residuals[k].clone())
                payload = part.codec.encode_with_feedback(flat, new_residuals[-1], keys)
            self.payloads.append(payload)
            _decode(part.codec, payload, keys, flat, members)
        if self.unsent is not None and client is not None:
            self.unsent.put(client, new_residuals)

    def receive(self, payloads: Sequence[Tensor], tensors: Sequence[Tensor], number: int, client: int | None) -> None:
        """Decode the ``payloads`` that ``transmit`` produced on another machine. Raise ValueError for a bad size."""
        keys = CodecKeys(self.seed, number, SERVER if client is None else client + 1)
        for part, payload, like in zip(self.parts, payloads, self.zeros, strict=True):
            self._warm_up(part, number)
            if payload.dim() != 1 or payload.nbytes != part.codec.nbytes(like.numel(), like.itemsize):
                raise ValueError(f"A payload of {payload.nbytes} bytes does not fit the codec.")
            members = [tensors[place] for place in part.places]
            _decode(part.codec, payload.to(like.device), keys, torch.empty_like(like), members)

    def _warm_up(self, part: CodecGroup, number: int) -> None:
        part.codec.warm_up(min(1.0, number / self.warmup) if self.warmup else 1.0)

    def transmit_updates(self, updates: ClientUpdates, number: int) -> ClientUpdates:
        """Apply ``transmit`` to each client's update."""
        for row, client in enumerate(updates.clients):
            self.transmit([update[row] for update in updates.updates], number, client)
        return updates


def _decode(codec: Codec, payload: Tensor, keys: CodecKeys, flat: Tensor, tensors: Sequence[Tensor]) -> None:
    """Decode ``payload`` into ``tensors``, using ``flat`` as scratch memory."""
    codec.decode(payload, flat, keys)
    for tensor, values in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
        tensor.copy_(values.view(tensor.shape))


def make_compression(
    codec: str, params: Mapping[str, nn.Parameter], excluded: Collection[str], seed: int, rounds: int = 0
) -> ClientCompression | None:
    """Create the compression for the option value ``codec``, or return None for "none". ``seed`` is the run's seed.

    Args:
        excluded: The names of the parameters that stay on the clients.
        rounds: The number of rounds in the run, for codecs with a warm-up.
    """
    if codec == NONE:
        return None
    return ClientCompression(params, parse(codec), excluded, seed=key_int(seed, "codec"), rounds=rounds, feedback=True)
