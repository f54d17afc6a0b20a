"""The time and memory costs of blocks and stages."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from weft.errors import ConfigError

PER_MICROBATCH = ("forward_s", "input_gradient_s", "weight_gradient_s", "split_s", "output_bytes", "activation_bytes")


@dataclass(frozen=True, kw_only=True)
class Cost:
    """The time and memory that a block needs for one micro-batch. Add costs to get the cost of consecutive blocks.

    The embedding, the head and the loss count as blocks too. A full backward pass takes ``input_gradient_s +
    weight_gradient_s``. Computing the two gradients separately takes an extra ``split_s``.
    """

    forward_s: float
    input_gradient_s: float
    weight_gradient_s: float
    split_s: float = 0.0
    output_bytes: float = 0.0  # sent to the next block; its gradient has the same size
    activation_bytes: float = 0.0  # held from F until B or W
    state_bytes: float = 0.0  # parameters, gradients and optimizer state; independent of the micro-batch
    exchange_bytes: float = 0.0  # the copies of the gradients that replicas exchange
    step_bytes: float = 0.0  # the optimizer's temporaries, which exist only while no activations do
    scratch_bytes: float = 0.0  # memory that the blocks of a rank share, so that only the largest counts

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if not (value >= 0 and math.isfinite(value)):
                raise ConfigError(f"{name}={value} is invalid. Use a finite cost of 0 or more.")

    @property
    def seconds(self) -> float:
        return self.forward_s + self.input_gradient_s + self.weight_gradient_s

    def part(self, share: float) -> Cost:
        """Return the cost of processing only the fraction ``share`` of the micro-batch."""
        return replace(self, **{name: share * getattr(self, name) for name in PER_MICROBATCH})

    def __add__(self, then: Cost) -> Cost:
        sums = {name: value + getattr(then, name) for name, value in vars(self).items()}
        scratch_bytes = max(self.scratch_bytes, then.scratch_bytes)
        return Cost(**{**sums, "output_bytes": then.output_bytes, "scratch_bytes": scratch_bytes})


def total(costs: Iterable[Cost]) -> Cost:
    """Return the combined cost of one or more consecutive blocks."""
    return reduce(Cost.__add__, costs)


def by_chunk(blocks: Sequence[Cost], shares: Sequence[Sequence[float]]) -> list[list[Cost]]:
    """Divide each block's cost among the time chunks, and return the costs indexed as ``[chunk][block]``.

    ``shares[block][chunk]`` is the fraction of the block's work in that chunk. An empty ``shares`` means a single
    chunk.
    """
    if not shares:
        return [list(blocks)]
    return [[block.part(share[t]) for block, share in zip(blocks, shares, strict=True)] for t in range(len(shares[0]))]


def by_stage(blocks: Sequence[Cost], stages: Sequence[range]) -> list[Cost]:
    """Return the total cost of each stage.

    The first stage needs no input gradient, so its entire backward pass counts as weight gradient time.
    """
    first, *rest = [total(blocks[k] for k in stage) for stage in stages]
    whole_s = first.input_gradient_s + first.weight_gradient_s
    return [replace(first, input_gradient_s=0.0, weight_gradient_s=whole_s, split_s=0.0), *rest]
