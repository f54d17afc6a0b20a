"""What clients of a federated run receive and send, made small by a codec: large tensors encoded, the rest as it is."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from weft.codecs.base import Codec, Keys
from weft.codecs.factory import build_codec
from weft.codecs.spec import Spec, is_compressed
from weft.patterns.federated.client_state import ClientState

SERVER = 0  # in keys, where clients are 1 and up


class Part(NamedTuple):
    """Large tensors of one dtype, encoded as one."""

    places: list[int]  # among all
    codec: Codec


class ClientCompression:
    """Passes parameters or updates through a codec, on their way from the server or to it.

    ``staying`` names parameters that do not travel. ``rounds`` is the length of the run, for codecs that warm up.

    With ``feedback`` each client keeps what was left out of what it sent, and adds it to what it sends next (codecs/error_feedback.py). The server needs none
    for what it sends: it is what the parameters are, each time anew, and the server keeps them whole.
    """

    def __init__(
        self,
        params: Mapping[str, nn.Parameter],
        spec: Spec,
        staying: Collection[str] = (),
        *,
        seed: int,
        rounds: int = 0,
        feedback: bool = False,
    ) -> None:
        self.seed, self.warmup = seed, spec.warmup(rounds)
        large = [(k, n, p) for k, (n, p) in enumerate(params.items()) if is_compressed(p.shape) and n not in staying]
        self.parts: list[Part] = []
        held: dict[str, Tensor] = {}
        for dtype in dict.fromkeys(p.dtype for _, _, p in large):
            own = [(k, n, p.shape) for k, n, p in large if p.dtype == dtype]
            codec = build_codec(spec, [(name, shape) for _, name, shape in own])
            self.parts.append(Part([k for k, _, _ in own], codec))
            like = large[0][2]
            held[str(dtype)] = torch.zeros(sum(s.numel() for _, _, s in own), dtype=dtype, device=like.device)
        #: The error-feedback residuals of each client, by part.
        self.unsent = ClientState(held) if feedback and spec.choice.biased else None
        self.nothing = list(held.values())

    def transmit(self, tensors: Sequence[Tensor], number: int, client: int | None = None) -> None:
        """Replace the tensors by what arrives of them in round ``number``. ``client`` sends them; None is the server."""
        keys = Keys(self.seed, number, SERVER if client is None else client + 1)
        waiting = None if self.unsent is None or client is None else self.unsent.get(client, self.nothing)
        left = []
        for k, part in enumerate(self.parts):
            own = [tensors[place] for place in part.places]
            part.codec.warm_up(min(1.0, number / self.warmup) if self.warmup else 1.0)
            flat = torch.cat([t.reshape(-1) for t in own])
            if waiting is None:
                payload = part.codec.encode(flat, keys)
            else:
                left.append(waiting[k].clone())
                payload = part.codec.encode_with_feedback(flat, left[-1], keys)
            part.codec.decode(payload, flat, keys)
            for tensor, arrived in zip(own, flat.split([t.numel() for t in own]), strict=True):
                tensor.copy_(arrived.view(tensor.shape))
        if self.unsent is not None and client is not None:
            self.unsent.put(client, left)
