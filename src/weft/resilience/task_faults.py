"""Simulates slow compute, slow data loading and a lack of memory by wrapping a task's methods."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import default_collate

from weft.comm.fault_injection import Fault
from weft.machine.linux import uncontended_time
from weft.task import Task

_is_spared = ContextVar("is_spared", default=False)


@contextmanager
def sparing_check() -> Iterator[None]:
    """Keep an injected lack of memory for the training pass that follows this block."""
    token = _is_spared.set(True)
    try:
        yield
    finally:
        _is_spared.reset(token)


def inject_task_faults(task: Task, faults: Sequence[Fault], step: Callable[[], int]) -> None:
    """Patch ``task`` in place with the ``faults`` that apply to a task. ``step`` returns the current step."""
    for fault in faults:

        def is_due(fault: Fault = fault) -> bool:
            return fault.step in (None, step())

        if fault.kind == "slow":
            _slow(task, fault.factor, is_due)
        elif fault.kind == "slow_loading":
            _slow_loading(task, fault.seconds, is_due)
        elif fault.kind == "out_of_memory":
            _run_out_of_memory(task, fault.step or 0, step)


def _run_out_of_memory(task: Task, first_step: int, step: Callable[[], int]) -> None:
    loss_of = task.loss

    def loss(model: torch.nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled() and not _is_spared.get() and step() >= first_step:
            error = torch.OutOfMemoryError if task.device.type == "cuda" else MemoryError
            raise error("Injected fault: out of memory.")
        return loss_of(model, batch)

    task.loss = loss  # type: ignore[method-assign]


def _slow(task: Task, factor: float, is_due: Callable[[], bool]) -> None:
    """Slow the task by ``factor``, by sleeping after each backward pass and after each optimizer step."""
    loss_of = task.loss
    optimizer_of = task.optimizer

    def loss(model: torch.nn.Module, batch: Any) -> Tensor:
        begun = uncontended_time()
        value = loss_of(model, batch)
        if not (value.requires_grad and is_due()):
            return value
        return _Slower.apply(value, factor - 1, uncontended_time() - begun)  # type: ignore[no-any-return, no-untyped-call]

    def optimizer(params: Any) -> Any:
        made = optimizer_of(params)
        begun = [0.0]

        def before(*_: Any) -> None:
            begun[0] = uncontended_time()

        def after(*_: Any) -> None:
            if is_due():
                _sleep((factor - 1) * (uncontended_time() - begun[0]))

        optimizers = made if isinstance(made, Sequence) else [made]
        for each in optimizers:
            each.register_step_pre_hook(before)
            each.register_step_post_hook(after)
        return made

    task.loss = loss  # type: ignore[method-assign]
    task.optimizer = optimizer  # type: ignore[method-assign]


def _sleep(seconds: float) -> None:
    time.sleep(max(0.0, seconds))  # run-queue time is reported late, so ``seconds`` can be negative


class _Slower(torch.autograd.Function):
    """An identity function on the loss that simulates slow compute by sleeping at the end of the backward pass.

    The sleep lasts ``extra`` times as long as the forward and backward passes together.
    """

    @staticmethod
    def forward(ctx: Any, loss: Tensor, extra: float, forward_s: float) -> Tensor:
        ctx.extra = extra
        ctx.forward_s = forward_s
        return loss.view_as(loss)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        begun = uncontended_time()
        extra = ctx.extra
        forward_s = ctx.forward_s

        def sleep() -> None:
            _sleep(extra * (forward_s + uncontended_time() - begun))

        torch.autograd.Variable._execution_engine.queue_callback(sleep)
        return grad, None, None


def _slow_loading(task: Task, seconds: float, is_due: Callable[[], bool]) -> None:
    collate_of = task.collate or default_collate

    def collate(examples: list[Any]) -> Any:
        if is_due():
            time.sleep(seconds)
        return collate_of(examples)

    task.collate = collate
