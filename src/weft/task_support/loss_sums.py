"""The sum and the count that a validation batch contributes to the mean loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

#: Returns the (sum, count) pair, given the task, the model and the batch.
LossSums = Callable[[Any, Any, Any], tuple[Any, float]]


def plain_loss_sums(task: Any, model: Any, batch: Any) -> tuple[Any, float]:
    count = task.num_examples(batch)
    return task.loss(model, batch) * count, count


_current: ContextVar[LossSums] = ContextVar("loss_sums", default=plain_loss_sums)


def loss_sums(task: Any, model: Any, batch: Any) -> tuple[Any, float]:
    return _current.get()(task, model, batch)


@contextmanager
def summing_losses_with(function: LossSums) -> Iterator[None]:
    """Make ``loss_sums`` call ``function``, which knows the weights that the preflight has found."""
    token = _current.set(function)
    try:
        yield
    finally:
        _current.reset(token)
