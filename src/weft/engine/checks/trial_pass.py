"""Runs a task's loss for a probe with a fixed seed, restores the model's state, and records the duration."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from torch import Tensor, nn

from weft.engine.attributes.attribute_state import Location
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.parameter_writes import undoing_writes
from weft.engine.side_effects import (
    discard_buffer_writes,
    preserve_attributes,
    preserve_gradients,
    preserve_model_state,
)
from weft.engine.step.step_timer import synchronized_time
from weft.task import Task

_durations: ContextVar[dict[str, list[float]] | None] = ContextVar("pass_durations", default=None)
_purpose = ContextVar("pass_purpose", default="trial_step")


def trial_pass(
    task: Task, model: nn.Module, batch: Any, *, seed: int | None = 0, backward: bool = False, undo: bool = True
) -> Tensor:
    """Compute the loss of ``batch``, and its gradients with ``backward``.

    Args:
        seed: See ``isolated``.
        undo: Whether to run in ``isolated``. Turn it off for a timing, or to examine the effects of the pass.
    """
    with isolated(model, seed) if undo else nullcontext():
        begin = synchronized_time()
        try:
            loss = task.loss(model, batch)
            if backward and loss.requires_grad:
                loss.backward()
            return loss
        finally:
            if (durations := _durations.get()) is not None:
                durations[_purpose.get()].append(synchronized_time() - begin)


@contextmanager
def isolated(model: nn.Module, seed: int | None = 0, attributes: Sequence[Location] = ()) -> Iterator[None]:
    """Start without gradients, and restore the model's tensors, its gradients and some ``attributes`` on exit.

    With a ``seed``, the global generators are seeded, and restored too. With None, each pass gets new random numbers.
    """
    with (
        discard_buffer_writes(model) if seed is None else preserve_model_state(model),
        preserve_attributes(attributes),
        preserve_gradients(model.parameters()),
        undoing_writes(model.parameters()),
    ):
        model.zero_grad()
        if seed is not None:
            seed_everything(seed)
        yield


@contextmanager
def recording_passes() -> Iterator[dict[str, list[float]]]:
    """Yield a dict that collects the seconds of each pass, by its purpose."""
    durations = defaultdict[str, list[float]](list)
    token = _durations.set(durations)
    try:
        yield durations
    finally:
        _durations.reset(token)


@contextmanager
def passes_for(purpose: str) -> Iterator[None]:
    token = _purpose.set(str(purpose))
    try:
        yield
    finally:
        _purpose.reset(token)
