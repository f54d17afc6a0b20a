"""A lower bound on the step time of a recurrent model, whose time chunks and layers must run in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from weft.patterns.model_parallel.planning.schedule.costs import Cost


def sequential_s(costs: Sequence[Sequence[Cost]], microbatches: int) -> float:
    """Return a lower bound on the step time in seconds, assuming one worker per block and free communication.

    The bound is the larger of two times. The first is the critical path of one micro-batch through all time chunks and
    blocks, forward and backward. The second is the time for the busiest block to process all micro-batches, including
    the time that the preceding blocks spend on the first chunk.

    Args:
        costs: The costs of one micro-batch, indexed as ``[chunk][block]``.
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
    """Return the time of the critical path through the grid of time chunks and blocks."""
    ends = [0.0] * len(costs[0])
    for chunk in costs:
        before = 0.0
        for k, cost in enumerate(chunk):
            before = ends[k] = max(ends[k], before) + seconds(cost)
    return ends[-1]
