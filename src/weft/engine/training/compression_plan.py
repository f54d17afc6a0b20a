"""Predicts how the ``compress`` option affects traffic and memory, for display in the plan.

Torch is imported only when byte counts are requested.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import TYPE_CHECKING

from weft.codecs.spec import is_compressed, parse
from weft.cost import all_gather_bytes

if TYPE_CHECKING:
    from weft.engine.facts import Facts, ParamFact

TOO_SMALL = "no tensor of this model is large enough to compress, so all are sent uncompressed"


class CompressionPlan:
    """The predicted traffic and memory of a codec on a task, and notes about it for the plan.

    Args:
        compress: The codec specification. It must not be "none".
        facts: The results of the preflight.
        of_gradients: Whether the codec compresses gradients. If False, it compresses parameter deltas, so the optimizer
            keeps its momentum and there is no warm-up.
    """

    def __init__(self, compress: str, facts: Facts, of_gradients: bool = True) -> None:
        self.compress, self.facts, self.of_gradients = compress, facts, of_gradients
        self.spec = parse(compress)

    @cached_property
    def large(self) -> list[ParamFact]:
        return [p for p in self.facts.params if p.trainable and not p.sparse and is_compressed(p.shape)]

    @property
    def takes_momentum(self) -> bool:
        return self.of_gradients and self.facts.optimizer.momentum is not None and self.spec.takes_momentum

    def collectives(self, steps: int = 0, buckets: Sequence[Collection[str]] = ()) -> tuple[list[int], list[int]]:
        """Return the payload sizes of one exchange in bytes, as a list of all-reduces and one of all-gathers.

        The first all-reduce includes the uncompressed tensors.

        Args:
            steps: The length of the run, to average the sizes over it. With 0, the sizes are those after the warm-up.
            buckets: The names in each bucket, if all but the last are sent during the backward pass.
        """
        import torch

        from weft.codecs.base import mean_bytes
        from weft.codecs.factory import build_codec

        rounds = [sum(self.facts.gradient_bytes.values()) - sum(p.nbytes for p in self.large)]
        early, gathered = list[int](), list[int]()
        bucket_of = {name: k for k, names in enumerate(buckets) for name in names}
        parts: dict[tuple[int, str], list[tuple[str, torch.Size]]] = {}
        for p in self.large:
            parts.setdefault((bucket_of.get(p.name, 0), p.dtype), []).append((p.name, torch.Size(p.shape)))
        for (bucket, dtype), segments in parts.items():
            codec, numel = build_codec(self.spec, segments), sum(shape.numel() for _, shape in segments)
            sizes = mean_bytes(codec, numel, getattr(torch, dtype).itemsize, steps, self.spec.warmup(steps))
            if not codec.linear:
                gathered += sizes
                continue
            if bucket < len(buckets) - 1:
                early.append(sizes.pop(0))
            rounds = [a + b for a, b in zip_longest(rounds, sizes, fillvalue=0)]
        return rounds + early, gathered

    def bytes_sent(
        self,
        beside: int,
        workers: int,
        bytes_for: Callable[[int, int], int],
        transport: str,
        steps: int = 0,
        buckets: Sequence[Collection[str]] = (),
    ) -> int:
        """Return the bytes that one worker sends per exchange, averaged over ``steps``.

        ``beside`` is the number of additional uncompressed bytes in the first all-reduce.
        """
        sums, gathered = self.collectives(steps if self.of_gradients else 0, buckets)
        result = sum(bytes_for(n, workers) for n in (sums[0] + beside, *sums[1:]))
        return result + sum(all_gather_bytes(transport, n, workers) for n in gathered)

    def payload_bytes(self) -> int:
        """Return the compressed size of all dense trainable tensors, after the warm-up."""
        return sum(map(sum, self.collectives()))

    def kept_bytes(self) -> int:
        """Return the bytes that a worker holds for error feedback and for momentum applied before compression."""
        return sum(p.nbytes for p in self.large) * (int(self.spec.choice.biased) + int(self.takes_momentum))

    def notes(self, workers: int) -> list[str]:
        name = f"compress={self.compress}"
        if workers == 1:
            return [f"{name} has no effect, because a single worker sends nothing."]
        if not self.large:
            return [f"{name}: {TOO_SMALL}."]
        result = []
        optimizer = self.facts.optimizer
        if (compressed := self.payload_bytes()) >= (whole := sum(self.facts.gradient_bytes.values())):
            result.append(
                f"{name} sends {compressed:,} bytes, compared with {whole:,} without compression. Remove it, or "
                "compress more strongly."
            )
        if self.takes_momentum:
            assert optimizer.momentum is not None
            result.append(
                f"{optimizer.name}'s momentum of {optimizer.momentum[0]:g} is applied before {self.spec.name}, "
                "not after it."
            )
        elif self.of_gradients and self.spec.takes_momentum:
            result.append(
                f"{name} works better with momentum applied before compression, but that is not possible with "
                f"{optimizer.name}: {optimizer.why_no_momentum}."
            )
        return result
