"""The trial step, which measures a task's first update and checks its side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from weft.errors import Incompatible, TaskError
from weft.patterns.base import Pattern
from weft.patterns.preflight.backward import first_backward
from weft.patterns.preflight.optimizer import (
    StepSideEffects,
    check_between_steps,
    unsaved_state_warning,
)
from weft.patterns.preflight.step_inputs import StepInputs, check_step_inputs
from weft.patterns.training.activation_memory import SavedBytes
from weft.patterns.training.attributes.attribute_state import AttributeState, Location
from weft.patterns.training.batches import check_loss
from weft.patterns.training.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.patterns.training.optimizers.optimizer_state import check_state, options_of
from weft.patterns.training.parameters import (
    ParameterWatcher,
    check_no_outside_parameters,
    noting_outside_parameters,
)
from weft.patterns.training.rng_state import random_state
from weft.patterns.training.running_buffers import BufferWriteDetector
from weft.task import Task, count_examples


class StepFindings(NamedTuple):
    """The findings from a task's first step.

    The ``str`` fields describe a side effect for use in messages, and are empty if it did not occur.
    """

    activation_bytes: int
    sparse: set[str]  # parameters with sparse gradients
    writes: str  # the loss writes to a parameter
    changes: str  # the loss leaves a parameter changed, or writes to one without a gradient (an average, a teacher)
    reassigns: str  # the optimizer step assigns a new tensor to a parameter
    sets: str  # the loss sets an optimizer option
    remembered: list[Location]  # plain attributes of the task and the model that the step changed
    repeated_writes: list[str]  # attributes that the loss changes, and would change again in each micro-batch
    unsaved: str  # the step changes state that checkpoints omit
    draws: bool  # the optimizer step samples random numbers
    freezes: str  # the loss freezes a parameter


def trial_step(
    task: Task,
    pattern: Pattern,
    model: nn.Module,
    params: dict[str, nn.Parameter],
    optimizer: torch.optim.Optimizer,
    buffers: BufferWriteDetector,
    batch: Any,
    missing: Callable[[Any], str],
    other: Callable[[], Any] | None = None,
) -> StepFindings:
    """Run one update, and return its activation memory and side effects.

    Raise TaskError or Incompatible if the task does something that the run does not support.

    Args:
        missing: Returns a description of where a batch contains NaN, or "".
        other: Builds a second batch, like the one that another worker would get in the same step.
    """
    name, before = type(task).__name__, snapshot(params)
    others = {n: (p, p._version, p.data_ptr()) for n, p in model.named_parameters() if n not in params}
    # Clients get a fresh optimizer in each round, so its attributes are not tracked.
    attributes = AttributeState(task, model, optimizer if pattern.workload.num_clients is None else None)
    parameters, saved, options = ParameterWatcher(model, params, name), SavedBytes(model), options_of(optimizer)
    trained = [n for n, p in params.items() if p.requires_grad]  # optimizer() may have frozen some
    for p in params.values():
        p.grad = None
    with (
        saved,
        RejectAutogradGrad(name) if pattern.capabilities.splits_model else nullcontext(),
        noting_outside_parameters(task, model),
    ):
        loss = task.loss(model, batch)
    check_loss(loss, task)
    if not (counts := count_examples(task, batch)) > 0:
        raise TaskError(
            f"{name}.num_examples returned {counts:g} for each of the first batches. It must return a positive number."
        )
    if not torch.isfinite(loss):
        raise TaskError(
            f"{name}.loss is {loss.item()} on the first batch, before any update: "
            + (missing(batch) or "check the data and the initial weights.")
        )
    if any(p.grad is not None for p in params.values()) and "loss" not in pattern.capabilities.step_may_read:
        if other is not None or pattern.workload.accumulates:
            raise Incompatible(
                f"{name}.loss calls backward() itself, so those gradients are not weighted correctly across workers "
                "and micro-batches. Return the sum of all losses and let Weft call backward(), or use --workers 1 "
                "--pattern allreduce."
            )
    check_no_outside_parameters(task, model, loss)
    sets = next((f"{name}.loss sets {key!r} of the optimizer" for key in differing_options(options, optimizer)), "")
    first_backward(task, model, batch, loss)
    parameters.check(1)
    buffers.written()
    frozen = next((n for n in trained if not params[n].requires_grad), "")
    used = {n: p for n, p in params.items() if p.grad is not None}
    now = dict(model.named_parameters())
    wrote_to = written(params, before)
    wrote_to += [n for n, (p, *was) in others.items() if now.get(n) is not p or was != [p._version, p.data_ptr()]]
    kept = [n for n in wrote_to if n not in used or not torch.equal(params[n], before[n][1])]
    writes, changes = (
        f"{name}.loss writes to parameter {found[0]}{write_cause(model, found[0])}" if found else ""
        for found in (wrote_to, kept)
    )
    if not used:
        raise TaskError(
            f"{name}.loss does not depend on any parameter of the model it was given. Compute it with that model."
        )
    is_unusual = has_hooks(optimizer) or type(optimizer) not in ELEMENTWISE
    around = StepSideEffects(task, model, optimizer, used) if is_unusual else None
    again = attributes.changed()
    pointers = {n: p.data_ptr() for n, p in used.items()}
    random = random_state(used.values())
    try:
        optimizer.step()
    except (TypeError, AssertionError, RuntimeError, ValueError) as error:
        if "closure" not in str(error):
            raise
        raise TaskError(
            f"{name}.optimizer returned {type(optimizer).__name__}, whose step needs a closure to reevaluate the "
            "loss. Use an optimizer that takes one gradient per step, such as SGD or AdamW."
        ) from error
    draws = random_state(used.values()) != random
    if around is not None:
        around.check(pattern)
    unsaved = unsaved_state_warning(attributes, pattern)
    if pattern.capabilities.splits_model:
        check_state(optimizer)
    sparse = {n for n, p in used.items() if cast(Tensor, p.grad).is_sparse}
    remembered = [each for each in attributes.places() if each.path.startswith(("self.", "model."))]
    reassigns = describe_moved_parameter(f"Each step of {type(optimizer).__name__}", used, pointers)
    if remembered and other is not None and (is_unusual or sets):
        goes_by = StepInputs(task, model, optimizer, used, attributes).read(batch, other())
        check_step_inputs(goes_by, type(optimizer).__name__, [each.path for each in remembered], pattern, name)
    check_between_steps(optimizer, used, pattern)
    freezes = f"{name}.loss freezes parameter {frozen!r} in training" if frozen else ""
    return StepFindings(
        saved.total, sparse, writes, changes, reassigns, sets, remembered, again, unsaved, draws, freezes
    )


def differing_options(before: list[dict[str, Any]], optimizer: torch.optim.Optimizer) -> Iterator[str]:
    for was, now in zip(before, options_of(optimizer), strict=False):
        yield from (key for key, value in now.items() if key not in was or repr(was[key]) != repr(value))


def describe_moved_parameter(who: str, params: Mapping[str, Tensor], pointers: Mapping[str, int]) -> str:
    """Describe the first parameter whose storage was replaced since ``pointers`` was recorded, or return ""."""
    name = next((n for n, p in params.items() if p.data_ptr() != pointers[n]), "")
    return f"{who} assigns a new tensor to parameter {name} (p.data = ...)" if name else ""


def write_cause(model: nn.Module, parameter: str) -> str:
    """Return a note for messages that names ``max_norm`` as the cause of a write to ``parameter``.

    Return "" if the parameter's module has no ``max_norm``.
    """
    module = model.get_submodule(parameter.rpartition(".")[0])
    return " (by its max_norm)" if getattr(module, "max_norm", None) is not None else ""


class RejectAutogradGrad(TorchFunctionMode):
    """A mode that raises Incompatible if the loss calls ``torch.autograd.grad``, as a gradient penalty does."""

    def __init__(self, who: str) -> None:
        super().__init__()
        self.who = who

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.autograd.grad:
            raise Incompatible(
                f"{self.who}.loss computes gradients itself, which is not supported when the model is split across "
                "workers. Use --pattern allreduce."
            )
        return func(*args, **(kwargs or {}))


def snapshot(tensors: Mapping[str, Tensor]) -> dict[str, tuple[int, Tensor]]:
    return {n: (t._version, t.detach().clone()) for n, t in tensors.items()}


def written(tensors: Mapping[str, Tensor], before: Mapping[str, tuple[int, Tensor]]) -> list[str]:
    """Return the names of the tensors that were written in place since the snapshot ``before``.

    A write that leaves the values unchanged is also detected, unless it went through ``.data``, which bypasses the
    version counter.
    """
    return [
        n
        for n, t in tensors.items()
        if n in before and not (t._version == before[n][0] and torch.equal(t, before[n][1]))
    ]
