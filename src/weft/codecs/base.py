"""The codec interface: ``encode`` compresses a flat tensor, and ``add_to`` adds a decoded payload to a tensor.

There are two families (Agarwal et al. 2022, "On the utility of gradient compression"). For **linear** codecs, the sum
of the encodings is the encoding of the sum. They use all-reduce, whose cost per rank does not grow with the number of
ranks. Other codecs use all-gather, so each rank receives and decodes the payload of every rank.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor


class Keys(NamedTuple):
    """The source of randomness for exchange ``number`` of a run, either private to ``rank`` or shared by all ranks."""

    seed: int
    number: int
    rank: int

    def own(self) -> int:
        """Return a 64-bit seed that is specific to this rank and exchange."""
        return int(np.random.SeedSequence([self.seed, self.number, 1 + self.rank]).generate_state(1, np.uint64)[0])

    def shared(self, exchanges: int = 1) -> np.random.Generator:
        """Return a generator that is the same on all ranks and is reseeded every ``exchanges`` exchanges."""
        return np.random.Generator(np.random.Philox(np.random.SeedSequence([self.seed, self.number // exchanges])))


@dataclass
class Sum:
    """A request to sum ``buffers`` over all ranks, in place."""

    buffers: list[Tensor]


@dataclass
class Gather:
    """A request for the ``payload`` of every rank, in rank order."""

    payload: Tensor


#: A generator that yields communication requests and is sent the result of each Gather.
Exchanging = Generator[Sum | Gather, Sequence[Tensor] | None, None]
Segments = Sequence[tuple[str, torch.Size]]  # the (name, shape) of each parameter in a flat tensor, in order


class Codec(ABC):
    """A compression scheme for flat tensors (numel,) of one floating-point dtype.

    It may keep scratch memory, but no state that a resumed run would miss.
    """

    name: ClassVar[str]
    linear: ClassVar[bool] = False
    #: Whether compression errors accumulate, so that the codec needs error feedback.
    biased: ClassVar[bool] = True

    @abstractmethod
    def encode(self, x: Tensor, keys: Keys) -> Tensor:
        """Compress ``x`` into a flat payload of ``nbytes(len(x))`` bytes, which is valid until the next call.

        The payload is uint8, or has a summable dtype if the codec is linear.
        """

    @abstractmethod
    def add_to(self, out: Tensor, payload: Tensor, keys: Keys, alpha: float = 1.0) -> None:
        """Compute ``out += alpha * decoded``. ``keys`` must match those used for encoding, except for the rank."""

    @abstractmethod
    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        """Return the payload size in bytes for ``numel`` elements of ``itemsize`` bytes."""

    def sums(self, numel: int, itemsize: int = 4) -> list[int]:
        """Return the size in bytes of each all-reduce in one exchange of a linear codec."""
        return [self.nbytes(numel, itemsize)]

    def decode(self, payload: Tensor, out: Tensor, keys: Keys) -> None:
        out.zero_()
        self.add_to(out, payload, keys)

    def encode_with_feedback(self, x: Tensor, residual: Tensor, keys: Keys) -> Tensor:
        """Encode ``residual + x`` and store the compression error in ``residual``. ``x`` is not modified.

        This is the reference implementation. Codecs that work in cache-sized chunks fuse the three passes, which
        otherwise take three times as long as encoding alone.
        """
        payload = self.encode(residual.add_(x), keys)
        self.add_to(residual, payload, keys, alpha=-1.0)
        return payload

    def decode_sum(self, payloads: Sequence[Tensor], out: Tensor, keys: Keys) -> None:
        """Write the sum of all ranks' decoded payloads to ``out``.

        They are added in rank order, so every rank gets the same bits. This is the unoptimized default.
        """
        out.zero_()
        for payload in payloads:
            self.add_to(out, payload, keys)

    def exchange(self, x: Tensor, keys: Keys, world: int, residual: Tensor | None = None) -> Exchanging:
        """Replace ``x`` with the sum over ranks of the compressed ``x + residual``, and update ``residual``.

        With a residual, every codec preserves the total up to rounding: the new ``x`` plus all new residuals equals the
        sum of ``x + residual`` over all ranks.
        """
        payload = self.encode(x, keys) if residual is None else self.encode_with_feedback(x, residual, keys)
        if self.linear:
            yield Sum([payload])
            self.decode(payload, x, keys)
            return
        payloads = yield Gather(payload)
        assert payloads is not None
        self.decode_sum(payloads, x, keys)

    def warm_up(self, done: float) -> None:
        """Set the warm-up progress, from 0 to 1.

        Aggressive codecs compress less at first, which ``nbytes`` reflects.
        """

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            raise ValueError(f"Codec {self.name} has no state, but the checkpoint holds {sorted(state)}.")


class Scratch:
    """Reusable named buffers. Allocating a new 100 MB buffer costs more than the work done in it."""

    def __init__(self) -> None:
        self._held: dict[str, Tensor] = {}

    def __call__(self, what: str, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        held = self._held.get(what)
        if held is None or len(held) < numel or held.dtype != dtype or held.device != device:
            held = self._held[what] = torch.empty(numel, dtype=dtype, device=device)
        return held[:numel]
