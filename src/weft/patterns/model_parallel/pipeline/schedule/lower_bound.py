"""A lower bound on the step time of a recurrent model, whose time chunks and layers must run in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from weft.patterns.model_parallel.pipeline.schedule.costs import Cost


def sequential_s(costs: Sequence[Sequence[Cost]], microbatches: int) -> float:
    """Return the minimum step time in seconds, given one worker per block and free communication.

    ``costs`` holds the costs of one micro-batch, indexed by time chunk and then by block. The bound is the larger of
    two times. One is a micro-batch's path forward and back through the grid of chunks and blocks, which crosses chunks
    + blocks - 1 cells each way. The other is a single block's total work, plus the time for the first chunk to reach
    the block and for its gradient to return.
    """
    last = costs[-1]

    def backward_s(cost: Cost) -> float:
        return cost.input_gradient_s + cost.weight_gradient_s

    one = _through(costs, lambda cost: cost.forward_s) + _through(costs, backward_s)
    ways = [0.0]
    for k in range(len(last)):
        ends = sum(cost.seconds for cost in costs[0][:k])
        ways.append(ends + microbatches * sum(chunk[k].seconds for chunk in costs))
    return max(one, *ways)


def _through(costs: Sequence[Sequence[Cost]], seconds: Callable[[Cost], float]) -> float:
    """Return the longest path from the first chunk of the first block to the last chunk of the last block."""
    ends = [0.0] * len(costs[0])
    for chunk in costs:
        before = 0.0
        for k, cost in enumerate(chunk):
            before = ends[k] = max(ends[k], before) + seconds(cost)
    return ends[-1]
