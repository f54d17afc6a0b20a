"""The codec interface: ``encode`` compresses a flat tensor, and ``add_to`` adds a decoded payload to a tensor.

There are two families (Agarwal et al. 2022, "On the utility of gradient compression"). For **linear** codecs, the sum
of the encodings is the encoding of the sum. They use all-reduce, whose cost per rank does not grow with the number of
ranks. Other codecs use all-gather, so each rank receives and decodes the payload of every rank. Quantizers avoid that
by giving each rank one chunk to reduce (chunked_sum.py).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor

CPU_PIECE = 1 << 17  # elements that stay in the cache together with their temporaries
GPU_PIECE = 1 << 24  # more than a bucket, because each piece costs the host several kernel launches


class CodecKeys(NamedTuple):
    """The values from which a codec derives its random numbers: the run's seed, the exchange number and the rank."""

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
    """A request to all-gather ``payload``. The caller sends back the payloads of all ranks, in rank order."""

    payload: Tensor


@dataclass
class AllToAll:
    """A request to send row r of ``rows`` to rank r. The caller sends back the received rows, in rank order."""

    rows: Tensor


#: A generator that yields communication requests and is sent their results.
Exchanging = Generator[Sum | Gather | AllToAll, Sequence[Tensor] | None, None]
Segments = Sequence[tuple[str, torch.Size]]  # the (name, shape) of each parameter in a flat tensor, in order


class Codec(ABC):
    """The base class of codecs, which compress flat floating-point tensors.

    Any state that must survive a resume belongs in ``state_dict``.
    """

    name: ClassVar[str]
    linear: ClassVar[bool] = False
    #: Whether compression errors accumulate, so that the codec needs error feedback.
    biased: ClassVar[bool] = True

    @abstractmethod
    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        """Compress ``x`` into a flat payload of the size that ``nbytes`` reports.

        The payload is uint8, or has a summable dtype if the codec is linear. The next call may overwrite it.
        """

    @abstractmethod
    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
        """Decode ``payload``, scale the result by ``alpha`` and add it to ``out``.

        ``keys`` must have the seed and exchange number that were used for encoding.
        """

    @abstractmethod
    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        """Return the payload size in bytes for ``numel`` elements of ``itemsize`` bytes."""

    def sums(self, numel: int, itemsize: int = 4) -> list[int]:
        """Return the size in bytes of each all-reduce in one exchange of a linear codec."""
        return [self.nbytes(numel, itemsize)]

    def decode(self, payload: Tensor, out: Tensor, keys: CodecKeys) -> None:
        out.zero_()
        self.add_to(out, payload, keys)

    def encode_with_feedback(self, x: Tensor, residual: Tensor, keys: CodecKeys) -> Tensor:
        """Encode ``residual + x`` and store the compression error in ``residual``. ``x`` is not modified.

        Subclasses may override this with a faster, fused implementation.
        """
        payload = self.encode(residual.add_(x), keys)
        self.add_to(residual, payload, keys, alpha=-1.0)
        return payload

    def decode_sum(self, payloads: Sequence[Tensor], out: Tensor, keys: CodecKeys) -> None:
        """Write the sum of all ranks' decoded payloads to ``out``.

        The payloads are added in rank order, so the result is bit-identical on all ranks.
        """
        out.zero_()
        for payload in payloads:
            self.add_to(out, payload, keys)

    def exchange(self, x: Tensor, keys: CodecKeys, world: int, residual: Tensor | None = None) -> Exchanging:
        """Sum ``x`` over all ranks in place, sending it in compressed form.

        This generator yields communication requests, which the caller performs. If ``residual`` is given, it is added
        to ``x`` before compression and then overwritten with the new compression error.
        """
        payload = self.encode(x, keys) if residual is None else self.encode_with_feedback(x, residual, keys)
        yield from self.send(payload, x, keys)

    def send(self, payload: Tensor, x: Tensor, keys: CodecKeys) -> Exchanging:
        """Exchange ``payload``, and overwrite ``x`` with the decoded sum over all ranks."""
        if self.linear:
            yield Sum([payload])
            self.decode(payload, x, keys)
            return
        payloads = yield Gather(payload)
        assert payloads is not None
        self.decode_sum(payloads, x, keys)

    def warm_up(self, done: float) -> None:
        """Set the progress of the compression warm-up, from 0 (start) to 1 (finished).

        Codecs that support a warm-up compress less at first, so ``nbytes`` changes with the progress.
        """

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            raise ValueError(
                f"The {self.name} codec is stateless, but the checkpoint holds the state entries {sorted(state)} for "
                "it."
            )


class GatheredCodec(Codec):
    """A codec whose payloads are all-gathered. Subclasses implement ``_encode`` and ``_decode``."""

    def __init__(self) -> None:
        self._scratch = Scratch()
        self.whole_numel = 0  # for the codec of a chunk, the size of the whole tensor

    def payload(self, x: Tensor) -> Tensor:
        """Return the reusable buffer for the payload of ``x``."""
        return self._scratch("payload", self.nbytes(len(x), x.element_size()), torch.uint8, x.device)

    def check_size(self, payload: Tensor, x: Tensor) -> None:
        """Raise ValueError if ``payload`` cannot be the payload of a tensor like ``x``."""
        if len(payload) != (nbytes := self.nbytes(len(x), x.element_size())):
            raise ValueError(
                f"The {self.name} payload for {len(x)} elements must have {nbytes} bytes, but it has {len(payload)}."
            )

    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        return self._encode(x, None, keys)

    def encode_with_feedback(self, x: Tensor, residual: Tensor, keys: CodecKeys) -> Tensor:
        return self._encode(residual, x, keys)

    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
        self._decode(out, [payload], float(alpha), clear=False)

    def decode(self, payload: Tensor, out: Tensor, keys: CodecKeys) -> None:
        self._decode(out, [payload], 1.0, clear=True)

    def decode_sum(self, payloads: Sequence[Tensor], out: Tensor, keys: CodecKeys) -> None:
        self._decode(out, payloads, 1.0, clear=True)

    @abstractmethod
    def _encode(self, x: Tensor, plus: Tensor | None, keys: CodecKeys) -> Tensor:
        """Encode ``x`` and return the payload.

        For error feedback, pass the residual as ``x`` and the new input as ``plus``. Their sum is then encoded, and
        ``x`` is overwritten with the compression error.
        """

    @abstractmethod
    def _decode(self, out: Tensor, payloads: Sequence[Tensor], alpha: float, clear: bool) -> None:
        """Add ``alpha`` times each decoded payload to ``out``. With ``clear``, overwrite ``out`` with their sum."""


def suits_numpy(x: Tensor) -> bool:
    return x.is_cpu and x.dtype != torch.bfloat16


def piece_numel(x: Tensor) -> int:
    """Return how many elements of ``x`` a codec should process at once."""
    return CPU_PIECE if x.is_cpu else GPU_PIECE


class Scratch:
    """A cache of named scratch buffers, which avoids allocating large tensors in every step."""

    def __init__(self) -> None:
        self._held: dict[str, Tensor] = {}

    def __call__(self, what: str, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        held = self._held.get(what)
        if held is None or len(held) < numel or held.dtype != dtype or held.device != device:
            # Encoders do not write a payload's padding, which must not expose the process's memory.
            held = self._held[what] = torch.zeros(numel, dtype=dtype, device=device)
        return held[:numel]

    def temporary(self, what: str, numel: int, like: Tensor) -> Tensor:
        """Return a buffer for one call. On a GPU, torch's allocator shares its memory among all buckets."""
        return self(what, numel, like.dtype, like.device) if like.is_cpu else like.new_empty(numel)


def mean_bytes(codec: Codec, numel: int, itemsize: int, steps: int, warmup: int) -> list[int]:
    """Return the payload size in bytes of each of the codec's collectives, averaged over a run of ``steps`` steps.

    The first ``warmup`` steps compress less, which raises the average.
    """
    final = codec.sums(numel, itemsize)
    if not warmup:
        return final

    def at(k: int) -> list[int]:
        codec.warm_up(k / warmup)
        return codec.sums(numel, itemsize)

    # Integrate the warm-up with the trapezoidal rule, over intervals that grow geometrically.
    bounds = sorted({*range(min(warmup, 20)), *(round(warmup ** (j / 100)) for j in range(100)), warmup})
    total = [f * (steps - warmup) for f in final]
    for begin, end in pairwise(bounds):
        total = [t + (a + b) * (end - begin) / 2 for t, a, b in zip(total, at(begin), at(end - 1), strict=True)]
    codec.warm_up(1.0)
    return [round(t / steps) for t in total]
