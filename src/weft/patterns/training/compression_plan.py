"""Predicts how the ``compress`` option affects traffic and memory, for display in the plan.

Torch is imported only when byte counts are requested.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from weft.codecs.spec import is_compressed, parse
from weft.cost import all_gather_bytes

if TYPE_CHECKING:
    from weft.patterns.facts import Facts, ParamFact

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

    def bytes_sent(
        self, beside: int, workers: int, bytes_for: Callable[[int, int], int], transport: str, steps: int = 0
    ) -> int:
        """Return the bytes that one worker sends per exchange, averaged over ``steps``.

        ``beside`` is the number of additional uncompressed bytes in the first all-reduce.
        """
        from weft.patterns.training.compressed_buffers import bytes_per_exchange  # imports torch

        sums, gathered = bytes_per_exchange(self.facts, self.spec, steps if self.of_gradients else 0)
        result = sum(bytes_for(n, workers) for n in (sums[0] + beside, *sums[1:]))
        return result + sum(all_gather_bytes(transport, n, workers) for n in gathered)

    def payload_bytes(self) -> int:
        """Return the compressed size of all dense trainable tensors, after the warm-up."""
        from weft.patterns.training.compressed_buffers import bytes_per_exchange  # imports torch

        sums, gathered = bytes_per_exchange(self.facts, self.spec, 0)
        return sum(sums) + sum(gathered)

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
        optimizer, momentum, stays = (
            self.facts.optimizer.name,
            self.facts.optimizer.momentum,
            self.facts.optimizer.why_no_momentum,
        )
        if (compressed := self.payload_bytes()) >= (whole := sum(self.facts.gradient_bytes.values())):
            result.append(
                f"{name} sends {compressed:,} bytes, compared with {whole:,} without compression. Remove it, or "
                "compress more strongly."
            )
        if self.takes_momentum:
            assert momentum is not None
            result.append(
                f"{optimizer}'s momentum of {momentum[0]:g} is applied before {self.spec.name}, not after it."
            )
        elif self.of_gradients and self.spec.takes_momentum:
            result.append(
                f"{name} works better with momentum applied before compression, but that is not possible with "
                f"{optimizer}: {stays}."
            )
        return result
