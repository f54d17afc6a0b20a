"""Runs a task's first backward pass, records its order, and traces a failure to the line of the task that caused it."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.checks.trial_pass import trial_pass
from weft.errors import TaskError
from weft.machine.out_of_memory import is_out_of_memory
from weft.task import Task
from weft.utils.tracebacks import frames_of_task

ANOMALY_MARKER = "Traceback of forward call that caused the error:\n"


@contextmanager
def recording_gradient_order(params: Mapping[str, Tensor]) -> Iterator[list[str]]:
    """Yield a list that, after the block, names the parameters in the order of their gradients' last accumulation."""
    arrived: dict[str, None] = {}

    def record(name: str, _: Tensor) -> None:
        arrived.pop(name, None)  # reentrant checkpointing can accumulate a gradient several times
        arrived[name] = None

    order: list[str] = []
    with ExitStack() as hooks:
        for name, p in params.items():
            if p.requires_grad:
                hooks.enter_context(p.register_post_accumulate_grad_hook(partial(record, name)))
        yield order
    order += arrived


def first_backward(task: Task, model: nn.Module, batch: Any, loss: Tensor) -> None:
    """Call ``loss.backward()``, and raise TaskError if it fails.

    To locate the failing operation for the message, ``batch`` is run again with anomaly detection enabled.
    """
    try:
        loss.backward()
    except RuntimeError as error:
        if is_out_of_memory(error):
            raise
        lines = forward_lines(task, model, batch)
        where = f"\nThe failing operation was called from:\n{lines}" if lines else ""
        raise TaskError(f"The backward pass of {type(task).__name__}.loss failed: {error}{where}") from error


def forward_lines(task: Task, model: nn.Module, batch: Any) -> str:
    """Return the task's traceback lines for the operation whose backward fails, or "" if they cannot be found."""
    with warnings.catch_warnings(record=True) as caught, torch.autograd.detect_anomaly(check_nan=False):
        warnings.simplefilter("always")
        with suppress(Exception):
            trial_pass(task, model, batch, backward=True, undo=False)
    texts = (str(each.message).partition(ANOMALY_MARKER)[2] for each in caught)
    return next((frames_of_task(text) for text in texts if text), "")
