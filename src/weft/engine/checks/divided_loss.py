"""Compares the loss of a batch with the weighted mean of its parts' losses, in forward passes only."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from torch import nn

from weft.config import Config
from weft.engine.feed.batches import count_examples
from weft.engine.model.rounding import rounding_allowance
from weft.engine.side_effects import undoing
from weft.engine.tolerances import base_tolerance
from weft.machine.resource_limits import limiting_memory
from weft.task import Task

REPEATS = 4  # a difference counts only if it is the same this many more times
MIN_SCALE = 0.1  # the rounding error of a small loss is that of the larger values from which it is computed
MEMORY_SHARE = 0.8  # of a host's free memory, for the checks of all its processes
UNDEFINED = "the loss of the trial batch is zero or not finite"
RANDOM = "the loss is random, even without dropout"
ROUNDING = "dividing a batch changes the loss, but rounding can change it as much"


class Losses(NamedTuple):
    """The loss of a batch, and the weighted mean of its parts' losses."""

    together: float
    apart: float

    def describe(self, task: Task, size: int, num_parts: int) -> str:
        return (
            f"{type(task).__name__}.loss is {self.together:.6g} for a batch of {size}, but {self.apart:.6g} on average "
            f"for its {num_parts} parts"
        )


class LossComparison:
    """One comparison. The ranks of a split model run it together.

    Args:
        batches: The parts, followed by the whole batch.
        loss_of: Computes the mean loss of a batch with a seed, and its weight. The loss is NaN on a rank that does not
            have it.
        dtype: The least precise dtype of the computation.
        largest: Returns the maximum of its argument over the ranks that compute together.

    Attributes:
        losses: This rank's first results.
        own_error: Their difference, in tolerances. It is None if they show nothing.
    """

    def __init__(
        self,
        task: Task,
        batches: Sequence[Any],
        loss_of: Callable[[Any, int], tuple[float, float]],
        dtype: str,
        largest: Callable[[float], float] = float,
    ) -> None:
        *parts, self._whole = batches
        self._loss_of = loss_of
        self._tolerance = base_tolerance("split", dtype)
        self._largest = largest
        self._seeds = count()

        # As in training, a part without weight is skipped. All ranks must run the same number of passes, though.
        self._parts = [part for part in parts if count_examples(task, part)]
        self._fillers = [(self._parts or parts)[0]] * (int(largest(len(self._parts))) - len(self._parts))

        self.losses = self._measure()
        self.own_error = self._error_of(self.losses)

    def confirmed_error(self) -> float | str:
        """Return the largest error of all ranks in tolerances, or a clause that says why it proves nothing."""
        largest = self._largest
        if not largest(self.own_error is not None):
            return UNDEFINED
        first = self.own_error or 0.0
        error = largest(abs(first))
        if error <= 1:
            return error

        def difference_of_rerun() -> float:
            return largest(abs((self._error_of(self._measure()) or 0.0) - first))

        if any(difference_of_rerun() > 0.1 for _ in range(REPEATS)):
            return RANDOM
        return ROUNDING if error <= rounding_allowance(difference_of_rerun) else error

    def _measure(self) -> Losses:
        losses = [self._run(part) for part in self._parts]
        for filler in self._fillers:
            self._run(filler)
        total = sum(weight for _, weight in losses)
        together, _ = self._run(self._whole)
        if not total:
            return Losses(math.nan, math.nan)
        return Losses(together, sum(loss * weight for loss, weight in losses if weight) / total)

    def _run(self, batch: Any) -> tuple[float, float]:
        return self._loss_of(copy.deepcopy(batch), next(self._seeds))  # the loss may modify its batch

    def _error_of(self, losses: Losses) -> float | None:
        together, apart = losses
        if not math.isfinite(together) or together == apart == 0:
            return None
        if not math.isfinite(apart):  # as with the variance of one example
            return 1 / self._tolerance
        return (together - apart) / (self._tolerance * max(MIN_SCALE, abs(together)))


def halving_sizes(size: int, smallest: int = 2) -> Iterator[int]:
    """Yield the batch sizes to try until one fits in memory."""
    while size >= smallest:
        yield size
        size = (size + 1) // 2 if size > 2 else 0


def describe_partial(size: int, wanted: int) -> str:
    return f"only {size} of {wanted} examples fit in memory at once, so only their losses were compared, which agree"


def within_free_memory(config: Config, device: str, processes: int = 1) -> AbstractContextManager[None]:
    """Return a context in which a batch that is too large raises an error, instead of getting the process killed.

    Args:
        processes: How many processes of this host may run such a batch at the same time.
    """
    if device != "cpu" or config.cluster == "inprocess":  # the limit would apply to all threads
        return nullcontext()
    return limiting_memory(MEMORY_SHARE / max(1, processes))


@contextmanager
def in_eval_mode(modules: Collection[nn.Module]) -> Iterator[None]:
    """Turn off the ``training`` flag of ``modules``, but not of their children.

    An RNN on a GPU only loses its dropout, because cuDNN rejects a backward pass in eval mode.
    """
    changes = [(module, "dropout", 0.0) if uses_cudnn(module) else (module, "training", False) for module in modules]
    with undoing([partial(setattr, module, name, getattr(module, name)) for module, name, _ in changes]):
        for module, name, value in changes:
            setattr(module, name, value)
        yield


def uses_cudnn(module: nn.Module) -> bool:
    return isinstance(module, nn.RNNBase) and any(p.is_cuda for p in module.parameters())
