"""The trial step, which measures a task's first update and checks its side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from weft.engine.attributes.attribute_state import AttributeState, Location
from weft.engine.facts import SideEffects
from weft.engine.feed.batches import check_loss, count_examples
from weft.engine.inspection.fingerprints import LARGE, checksum
from weft.engine.inspection.rng_state import random_state
from weft.engine.model.parameters import (
    ParameterWatcher,
    check_no_outside_parameters,
    noting_outside_parameters,
)
from weft.engine.model.running_buffers import BufferWriteDetector
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.engine.optimizers.optimizer_state import check_state, options_of
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.backward import first_backward
from weft.engine.preflight.optimizer import (
    StepSideEffects,
    check_between_steps,
    unsaved_state_warning,
)
from weft.engine.preflight.step_inputs import StepInputs, check_step_inputs
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.side_effects import MAX_COPIED_BYTES, preserve_model_state
from weft.errors import Incompatible, TaskError
from weft.task import Task

NON_FINITE_LOSS = "on the first batch, before any update"


class StepFindings(NamedTuple):
    """The findings from a task's first step."""

    loss: float
    activation_bytes: int
    backward_dtypes: set[torch.dtype]
    sparse: set[str]  # parameters with sparse gradients
    side_effects: SideEffects
    changed_attributes: list[Location]  # plain attributes of the task and the model that the step changed
    loss_writes: list[str]  # the attributes that the first call of the loss changed
    unsaved: str  # a warning if the step changes state that checkpoints omit
    is_random: bool  # the optimizer step samples random numbers


def trial_step(
    task: Task,
    pattern: Pattern,
    model: nn.Module,
    params: dict[str, nn.Parameter],
    stepper: TrialOptimizer,
    buffers: BufferWriteDetector,
    batch: Any,
    describe_nan: Callable[[Any], str],
    other_batch: Callable[[], Any] | None = None,
    has_declared_state: bool = False,
) -> StepFindings:
    """Run one update on a micro-batch, and return its activation memory and side effects.

    Raise TaskError or Incompatible if the task does something that the run does not support.

    Args:
        describe_nan: Returns a description of where a batch contains NaN, or "".
        other_batch: Builds a second batch, like the one that another worker would get in the same step.
    """
    name = type(task).__name__
    optimizer = stepper.optimizer
    optimizer_name = type(optimizer).__name__

    # Record the state that the step may change.
    before = snapshot(params)
    frozen = {n: (p, p._version, p.data_ptr()) for n, p in model.named_parameters() if n not in params}
    # Clients get a fresh optimizer in each round, so its attributes are not tracked.
    attributes = AttributeState(task, model, None if pattern.workload.is_federated else optimizer)
    watcher = ParameterWatcher(model, params, name)
    options = options_of(optimizer)
    trained = [n for n, p in params.items() if p.requires_grad]  # optimizer() may have frozen some

    # Run the forward pass, and validate the loss.
    for p in params.values():
        p.grad = None
    with (
        Abridgement.of(model).saved_bytes() as saved,
        RejectAutogradGrad(name) if pattern.capabilities.splits_model else nullcontext(),
        noting_outside_parameters(task, model),
    ):
        loss = task.loss(model, batch)
    check_loss(loss, task)
    examples = count_examples(task, batch)
    if not examples > 0:
        raise TaskError(
            f"{name}.num_examples returned {examples:g} for each of the first batches. "
            "It must return a positive number."
        )
    if not torch.isfinite(loss):
        raise TaskError(
            f"{name}.loss is {loss.item()} {NON_FINITE_LOSS}: "
            + (describe_nan(batch) or "check the data and the initial weights.")
        )
    calls_backward = any(p.grad is not None for p in params.values())
    if calls_backward and pattern.step_options.scales_loss:
        raise Incompatible(
            f"{name}.loss calls backward() itself, so autocast=fp16 cannot scale those gradients. Return the sum of "
            "all losses, and let Weft call backward()."
        )
    if calls_backward and "loss" not in pattern.capabilities.step_may_read:
        if other_batch is not None or pattern.step_options.accumulates:
            raise Incompatible(
                f"{name}.loss calls backward() itself, so those gradients are not weighted correctly across workers "
                "and micro-batches. Return the sum of all losses and let Weft call backward(), or use --workers 1 "
                "--pattern allreduce."
            )
    check_no_outside_parameters(task, model, loss)
    changed_option = next(differing_options(options, optimizer), "")

    # Run the backward pass.
    first_backward(task, model, batch, loss)
    watcher.check(1)
    buffers.written()
    used = {n: p for n, p in params.items() if p.grad is not None}
    if not used:
        raise TaskError(
            f"{name}.loss does not depend on any parameter of the model it was given. Compute it with that model."
        )
    sparse = {n for n, p in used.items() if cast(Tensor, p.grad).is_sparse}

    # Find what the loss has written to.
    newly_frozen = next((n for n in trained if not params[n].requires_grad), "")
    current = dict(model.named_parameters())
    written_params = written(params, before)
    for n, (p, version, pointer) in frozen.items():
        if current.get(n) is not p or p._version != version or p.data_ptr() != pointer:
            written_params.append(n)
    changed_params = [n for n in written_params if n not in used or checksum(params[n]) != before[n][1]]

    if changed_option:  # StepInputs will repeat the step with the same gradients
        stepper.in_parts = False

    # Run the optimizer step. The standard elementwise optimizers are known to have no side effects.
    step_watcher = None
    if has_hooks(optimizer) or type(optimizer) not in ELEMENTWISE:
        step_watcher = StepSideEffects(task, model, optimizer, used)
    loss_writes = attributes.changed()
    pointers = {n: p.data_ptr() for n, p in used.items()}
    rng_before = random_state(used.values())
    try:
        stepper.first_step()
    except (TypeError, AssertionError, RuntimeError, ValueError) as error:
        if "closure" not in str(error):
            raise
        raise TaskError(
            f"{name}.optimizer returned {optimizer_name}, whose step needs a closure to reevaluate the "
            "loss. Use an optimizer that takes one gradient per step, such as SGD or AdamW."
        ) from error

    # Check what the optimizer step has changed.
    is_random = random_state(used.values()) != rng_before
    if step_watcher is not None:
        step_watcher.check(pattern)
    unsaved = unsaved_state_warning(attributes, pattern, saved=["self"] if has_declared_state else [])
    if pattern.capabilities.splits_model:
        check_state(optimizer)
    changed_attributes = [each for each in attributes.places() if each.path.startswith(("self.", "model."))]
    reassigns = describe_moved_parameter(f"Each step of {optimizer_name}", used, pointers)

    # Check what the optimizer reads besides the gradients. These probes run more steps, so they come last.
    if changed_attributes and other_batch is not None and (step_watcher or changed_option):
        dependency = StepInputs(task, model, optimizer, used, attributes).read(batch, other_batch())
        paths = [each.path for each in changed_attributes]
        check_step_inputs(dependency, kind=optimizer_name, changed=paths, pattern=pattern, task=name)
    check_between_steps(optimizer, used, pattern)
    model.zero_grad()

    return StepFindings(
        loss=loss.item(),
        activation_bytes=saved.total,
        backward_dtypes=saved.dtypes,
        sparse=sparse,
        side_effects=SideEffects(
            writes_parameter=describe_write(name, model, written_params),
            writes_large_attribute=describe_large_write(changed_attributes),
            changes_parameter=describe_write(name, model, changed_params),
            reassigns_parameter=reassigns,
            sets_optimizer_option=changed_option and f"{name}.loss sets {changed_option!r} of the optimizer",
            freezes_parameter=newly_frozen and f"{name}.loss freezes parameter {newly_frozen!r} in training",
        ),
        changed_attributes=changed_attributes,
        loss_writes=loss_writes,
        unsaved=unsaved,
        is_random=is_random,
    )


def describe_large_write(changed: list[Location]) -> str:
    sizes = {each.path: each.value.nbytes for each in changed if is_dense_array(each.value)}
    if not sizes or (max(sizes.values()) <= LARGE and sum(sizes.values()) <= MAX_COPIED_BYTES):
        return ""
    return f"Training writes to {max(sizes, key=sizes.__getitem__)}, which is too large to restore after a check"


def is_dense_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) or (isinstance(value, torch.Tensor) and value.layout is torch.strided)


def repeated_writes(task: Task, model: nn.Module, first_writes: list[str], batch: Callable[[], Any]) -> list[str]:
    """Return the attributes that another call of the loss changes. Those that are set only once do not count."""
    if not first_writes:
        return []
    attributes = AttributeState(task, model)
    with preserve_model_state(model):
        task.loss(model, batch())
    return attributes.changed()


def differing_options(before: list[dict[str, Any]], optimizer: torch.optim.Optimizer) -> Iterator[str]:
    for old, new in zip(before, options_of(optimizer), strict=False):
        for key, value in new.items():
            if key not in old or repr(old[key]) != repr(value):
                yield key


def describe_moved_parameter(subject: str, params: Mapping[str, Tensor], pointers: Mapping[str, int]) -> str:
    """Describe the first parameter whose storage was replaced since ``pointers`` was recorded, or return ""."""
    for name, p in params.items():
        if p.data_ptr() != pointers[name]:
            return f"{subject} assigns a new tensor to parameter {name} (p.data = ...)"
    return ""


def describe_write(task_name: str, model: nn.Module, names: list[str]) -> str:
    """Describe the loss's write to the first of the parameters ``names``, or return "" if there are none."""
    if not names:
        return ""
    text = f"{task_name}.loss writes to parameter {names[0]}"
    module = model.get_submodule(names[0].rpartition(".")[0])
    if getattr(module, "max_norm", None) is not None:
        text += " (by its max_norm)"
    return text


class RejectAutogradGrad(TorchFunctionMode):
    """A mode that raises Incompatible if the loss calls ``torch.autograd.grad``, as a gradient penalty does."""

    def __init__(self, subject: str) -> None:
        super().__init__()
        self.subject = subject

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.autograd.grad:
            raise Incompatible(
                f"{self.subject}.loss computes gradients itself, which is not supported when the model is split across "
                "workers. Use --pattern allreduce."
            )
        return func(*args, **(kwargs or {}))


def snapshot(tensors: Mapping[str, Tensor]) -> dict[str, tuple[int, int]]:
    """Return the version counter and the checksum of each tensor."""
    return {n: (t._version, checksum(t)) for n, t in tensors.items()}


def written(tensors: Mapping[str, Tensor], before: Mapping[str, tuple[int, int]]) -> list[str]:
    """Return the names of the tensors that were written in place since the snapshot ``before``.

    A write that leaves the values unchanged is also detected, unless it went through ``.data``, which bypasses the
    version counter.
    """
    return [n for n, t in tensors.items() if n in before and (t._version, checksum(t)) != before[n]]
