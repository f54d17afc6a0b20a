"""Predicts how the ``compress`` option affects traffic and memory, for display in the plan.

Torch is imported only when byte counts are requested.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

from weft.codecs.spec import is_compressed, parse
from weft.cost import all_gather_bytes, all_to_all_bytes, ring_all_reduce_bytes
from weft.utils.manual_pages import with_page

if TYPE_CHECKING:
    from weft.engine.facts import Facts, OptimizerFacts, ParamFact

TOO_SMALL = "no tensor of this model is large enough to compress, so all are sent uncompressed"


class Collectives(NamedTuple):
    """The payload sizes of one exchange, in bytes."""

    sums: list[int]  # all-reduces, the first of which includes the uncompressed tensors
    gathered: list[int]  # all-gathers
    scattered: list[int]  # one row of each all-to-all


def traffic_warnings(setting: str, sent: int, plain: int, unit: str) -> list[str]:
    """Return a warning if the bytes ``sent`` with a codec exceed the bytes ``plain`` without one."""
    if sent <= plain:
        return []
    text = (
        f"{setting} increases the traffic. It sends {sent:,} bytes {unit}, compared with {plain:,} without "
        "compression. Remove it, compress more strongly, or use bf16."
    )
    return [with_page(text, "compression")]


class CompressionPlan:
    """The predicted traffic and memory of a codec on a task, and notes about it for the plan.

    Args:
        compress: The codec specification. It must not be "none".
        params: The tensors that one worker sends.
        optimizer: The optimizer whose gradients are compressed. Without one, the codec compresses parameters or their
            deltas, so there is no momentum and no warm-up.
        hosts: The ranks that exchange the tensors, by host.
    """

    def __init__(
        self,
        compress: str,
        params: Sequence[ParamFact],
        optimizer: OptimizerFacts | None = None,
        hosts: Sequence[Sequence[int]] = (),
    ) -> None:
        self.compress = compress
        self.spec = parse(compress)
        self.dense = [p for p in params if p.trainable and not p.sparse]
        self.optimizer = optimizer
        self.hosts = hosts

    @classmethod
    def of_gradients(cls, compress: str, facts: Facts) -> CompressionPlan:
        """Return the plan for the gradients of the full model, which all workers exchange."""
        return cls(compress, facts.model.params, facts.optimizer, facts.machines.hosts)

    @classmethod
    def of_deltas(cls, compress: str, facts: Facts) -> CompressionPlan:
        return cls(compress, facts.model.params, hosts=facts.machines.hosts)

    @cached_property
    def large(self) -> list[ParamFact]:
        return [p for p in self.dense if is_compressed(p.shape)]

    @property
    def takes_momentum(self) -> bool:
        return self.optimizer is not None and self.optimizer.momentum is not None and self.spec.takes_momentum

    def collectives(self, workers: int = 1, steps: int = 0, buckets: Sequence[Collection[str]] = ()) -> Collectives:
        """Return the collectives of one exchange among ``workers``.

        Args:
            steps: The length of the run, to average the sizes over it. With 0, the sizes are those after the warm-up.
            buckets: The names in each bucket, if all but the last are sent during the backward pass.
        """
        import torch

        from weft.codecs.base import mean_bytes
        from weft.codecs.chunked_sum import chunked_if_smaller
        from weft.codecs.factory import build_codec

        rounds = [sum(p.nbytes for p in self.dense) - sum(p.nbytes for p in self.large)]
        early = list[int]()
        gathered = list[int]()
        scattered: list[int] = []
        bucket_of = {name: k for k, names in enumerate(buckets) for name in names}
        parts: dict[tuple[int, str], list[tuple[str, torch.Size]]] = {}
        for p in self.large:
            parts.setdefault((bucket_of.get(p.name, 0), p.dtype), []).append((p.name, torch.Size(p.shape)))
        for (bucket, dtype), segments in parts.items():
            codec = build_codec(self.spec, segments)
            numel = sum(shape.numel() for _, shape in segments)
            sizes = mean_bytes(codec, numel, getattr(torch, dtype).itemsize, steps, self.spec.warmup(steps))
            chunked = chunked_if_smaller(codec, numel, workers) if self.spec.choice.is_quantizer else None
            if chunked is not None:
                sizes = [chunked.row_bytes]
                scattered += sizes
            if not codec.linear:
                gathered += sizes
                continue
            if bucket < len(buckets) - 1:
                early.append(sizes.pop(0))
            rounds = [a + b for a, b in zip_longest(rounds, sizes, fillvalue=0)]
        return Collectives(rounds + early, gathered, scattered)

    def bytes_sent(
        self,
        beside: int,
        workers: int,
        bytes_for: Callable[[int, int], int],
        transport: str,
        steps: int = 0,
        buckets: Sequence[Collection[str]] = (),
        on_host: int = 0,
    ) -> int:
        """Return the bytes that one worker sends per exchange, averaged over ``steps``.

        Args:
            beside: The additional uncompressed bytes in the first all-reduce, not counting ``on_host``.
            bytes_for: Returns the bytes that one rank sends in an all-reduce, given its size and the world size.
            buckets: The names of the parameters in each bucket.
            on_host: The additional bytes that are never on a GPU.
        """
        sums, gathered, scattered = self.collectives(workers, steps if self.optimizer else 0, buckets)
        if transport == "nccl" and self.optimizer:  # the link's queue sends no headers
            result = ring_all_reduce_bytes(sum(sums) + beside, workers) + (workers - 1) * sum(gathered + scattered)
            return result + (bytes_for(on_host, workers) if on_host else 0)
        hosts = [len(ranks) for ranks in self.hosts]
        if sum(hosts) != workers:  # a forecast for another number of workers
            hosts = []
        result = sum(bytes_for(n, workers) for n in (sums[0] + beside + on_host, *sums[1:]))
        result += sum(all_to_all_bytes(transport, n, workers, hosts) for n in scattered)
        return result + sum(all_gather_bytes(transport, n, workers, hosts) for n in gathered)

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
        optimizer = self.optimizer
        compressed = self.payload_bytes()
        uncompressed = sum(p.nbytes for p in self.dense)
        if compressed >= uncompressed:
            result.append(
                f"{name} sends {compressed:,} bytes, compared with {uncompressed:,} without compression. Remove it, or "
                "compress more strongly."
            )
        if self.collectives(workers).scattered:
            result.append(f"{name}: each of {workers} workers sums one chunk and compresses it again.")
        if optimizer is None or not self.spec.takes_momentum:
            return result
        if optimizer.momentum is not None:
            result.append(
                f"{optimizer.name}'s momentum of {optimizer.momentum[0]:g} is applied before {self.spec.name}, "
                "not after it."
            )
        else:
            result.append(
                f"{name} works better with momentum applied before compression, but that is not possible with "
                f"{optimizer.name}: {optimizer.why_no_momentum}."
            )
        return result
