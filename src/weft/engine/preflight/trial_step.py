"""The trial step, which measures a task's first update and checks its side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from weft.engine.attributes.attribute_state import AttributeState, Location
from weft.engine.checks.trial_pass import isolated, trial_pass
from weft.engine.facts import SideEffects
from weft.engine.feed.batches import check_loss, count_examples
from weft.engine.inspection.fingerprints import LARGE, checksum
from weft.engine.inspection.rng_state import random_state
from weft.engine.model.activation_memory import SavedBytes
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.label_means import LabelMeanCalls
from weft.engine.model.parameters import (
    ParameterWatcher,
    check_no_outside_parameters,
    noting_outside_parameters,
)
from weft.engine.model.running_buffers import BufferWriteDetector
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.optimizers.tensor_subclasses import known_subclasses
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.backward import first_backward, recording_gradient_order
from weft.engine.preflight.optimizer import (
    StepSideEffects,
    check_between_steps,
    check_savable,
    unsaved_state_warning,
)
from weft.engine.preflight.outcome import PASSED, Failed, Outcome
from weft.engine.preflight.step_inputs import StepInputs, check_step_inputs
from weft.engine.preflight.trial_optimizer import TrialOptimizer
from weft.engine.side_effects import MAX_COPIED_BYTES
from weft.errors import Incompatible, TaskError
from weft.machine.out_of_memory import in_phase
from weft.task import Task
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_origin import LossWeighting

MAX_WEIGHTINGS = 3  # each may cost a check of a divided batch


class Unlabeled(TaskError):
    """Raised if the trial step's batch has no label, so that it shows nothing about the task."""


class StepFindings(NamedTuple):
    """The findings from a task's first step."""

    loss: float
    weightings: list[LossWeighting]  # one for each distinct denominator of the cross-entropies in the loss
    activation_bytes: int
    logits_bytes: int
    backward_dtypes: set[torch.dtype]
    sparse: set[str]  # parameters with sparse gradients
    gradient_order: list[str]  # the parameters, in the order in which their gradients were complete
    side_effects: SideEffects
    changed_attributes: list[Location]  # plain attributes of the task and the model that the step changed
    loss_writes: list[str]  # the attributes that the first call of the loss changed
    unsaved: str  # a warning if the step changes state that checkpoints omit
    is_random: bool  # the optimizer step samples random numbers
    changed_variables: Sequence[Location] = ()  # the numbers in globals and class attributes that the step changed


class PassFindings(NamedTuple):
    """The findings from the forward and backward pass of the step."""

    batch: Any
    loss: float
    weightings: list[LossWeighting]
    saved: SavedBytes
    used: dict[str, nn.Parameter]  # the parameters that have a gradient
    gradient_order: list[str]
    changed_option: str  # of the optimizer, which the loss has set


class UpdateFindings(NamedTuple):
    """The findings from the optimizer's part of the step. See also ``StepFindings``."""

    is_custom: bool  # the optimizer has hooks, or is not a standard elementwise one
    is_random: bool
    loss_writes: list[str]
    changed_attributes: list[Location]
    unsaved: str
    reassigns: str  # describes a parameter whose storage the optimizer replaced, or is empty


class TrialStep:
    """One update on a micro-batch. Creating it records the state that the update may change.

    Its methods raise TaskError or Incompatible if the task does something that the run does not support.
    """

    def __init__(
        self,
        task: Task,
        pattern: Pattern,
        model: nn.Module,
        params: dict[str, nn.Parameter],
        stepper: TrialOptimizer,
        buffers: BufferWriteDetector,
    ) -> None:
        optimizer = stepper.optimizer
        self.task = task
        self.pattern = pattern
        self.model = model
        self.params = params
        self.stepper = stepper
        self.buffers = buffers
        self.optimizer = optimizer
        self.name = type(task).__name__
        self.optimizer_name = type(optimizer).__name__

        self.before = snapshot(params)
        self.frozen = {n: (p, p._version, p.data_ptr()) for n, p in model.named_parameters() if n not in params}
        # The attributes of an optimizer that is created again for each update are not tracked.
        self.attributes = AttributeState(task, model, None if pattern.workload.trains_copies else optimizer)
        self.watcher = ParameterWatcher(model, params, self.name)
        self.options = options_of(optimizer)
        self.trained = [n for n, p in params.items() if p.requires_grad]  # optimizer() may have frozen some

    def run_passes(self, batch: Any, describe_nan: Callable[[Any], str], is_split: bool) -> PassFindings:
        """Compute the loss and the gradients of ``batch``. Another call replaces the gradients.

        Args:
            describe_nan: Returns a description of where a batch contains NaN, or "".
            is_split: Whether other workers get other batches in the same step.
        """
        examples = count_examples(self.task, batch)
        with LabelMeanCalls() as means:
            loss, saved = self._forward(batch)
        self._check_loss(loss, batch, examples, means, describe_nan)
        self._check_backward_calls(is_split)
        check_no_outside_parameters(self.task, self.model, loss)
        changed_option = next(differing_options(self.options, self.optimizer), "")

        watched = {} if self.pattern.capabilities.splits_model else self.params
        with recording_gradient_order(watched) as gradient_order:
            used = self._backward(batch, loss)
        return PassFindings(
            batch, loss.item(), weightings_of(means, examples), saved, used, gradient_order, changed_option
        )

    def is_empty(self, passes: PassFindings) -> bool:
        """Return True if the loss and its gradients are zero, as for a task that guards against having no labels."""
        gradients = (cast(Tensor, p.grad) for p in passes.used.values())
        return not passes.loss and not any(g.is_sparse or g.any() for g in gradients)

    def has_unused_parameters(self, passes: PassFindings) -> bool:
        """Return True if a trainable parameter outside the skipped blocks has no gradient."""
        abridgement = Abridgement.of(self.model)
        return any(name not in passes.used and abridgement.count(name) for name in self.trained)

    def finish(
        self, passes: PassFindings, other_batch: Callable[[], Any] | None, has_declared_state: bool
    ) -> StepFindings:
        """Run the optimizer after ``passes``, and return the step's activation memory and side effects.

        Args:
            other_batch: Builds a second batch, like the one that another worker would get in the same step.
        """
        batch, loss, weightings, saved, used, gradient_order, changed_option = passes
        sparse = {n for n, p in used.items() if cast(Tensor, p.grad).is_sparse}
        loss_effects = self._loss_side_effects(used, changed_option)

        if changed_option:  # StepInputs will repeat the step with the same gradients
            self.stepper.in_parts = False
        with in_phase("state"):
            update = self._update(used, has_declared_state)

        # Check what the optimizer reads besides the gradients. These probes run more steps, so they come last.
        if update.changed_attributes and other_batch is not None and (update.is_custom or changed_option):
            inputs = StepInputs(self.task, self.model, self.optimizer, used, self.attributes)
            dependency = inputs.read(batch, other_batch())
            paths = [each.path for each in update.changed_attributes]
            check_step_inputs(dependency, kind=self.optimizer_name, changed=paths, pattern=self.pattern, task=self.name)
        check_between_steps(self.optimizer, used, self.pattern)
        self.model.zero_grad()

        return StepFindings(
            loss=loss,
            weightings=weightings,
            activation_bytes=saved.total,
            logits_bytes=saved.logits,
            backward_dtypes=saved.dtypes,
            sparse=sparse,
            gradient_order=gradient_order,
            side_effects=replace(
                loss_effects,
                writes_large_attribute=describe_large_write(update.changed_attributes),
                reassigns_parameter=update.reassigns,
            ),
            changed_attributes=update.changed_attributes,
            loss_writes=update.loss_writes,
            unsaved=update.unsaved,
            is_random=update.is_random,
        )

    def _forward(self, batch: Any) -> tuple[Tensor, SavedBytes]:
        """Return the loss, and the activations that it saves."""
        for p in self.params.values():
            p.grad = None
        with (
            Abridgement.of(self.model).saved_bytes() as saved,
            RejectAutogradGrad(self.name) if self.pattern.capabilities.splits_model else nullcontext(),
            noting_outside_parameters(self.task, self.model),
        ):
            loss = trial_pass(self.task, self.model, batch, undo=False)
        return loss, saved

    def _check_loss(
        self, loss: Tensor, batch: Any, examples: float, means: LabelMeanCalls, describe_nan: Callable[[Any], str]
    ) -> None:
        check_loss(loss, self.task)
        if not examples > 0:
            raise TaskError(
                f"{self.name}.num_examples returned {examples:g} for each of the first batches. "
                "It must return a positive number."
            )
        if loss.isnan() and not all(mean.denominator() for mean in means.found):
            raise Unlabeled(
                f"{self.name}.loss averages a cross-entropy, but none of the first batches has a label. Check that "
                "the targets differ from its ignore_index."
            )
        if not torch.isfinite(loss):
            advice = describe_nan(batch) or "check the data and the initial weights."
            raise non_finite_loss_error(self.name, loss.item(), advice)

    def _check_backward_calls(self, is_split: bool) -> None:
        """Raise Incompatible if the loss has called ``backward()``, and the run must scale or weight its gradients."""
        calls_backward = any(p.grad is not None for p in self.params.values())
        if calls_backward and self.pattern.step_options.scales_loss:
            raise Incompatible(
                f"{self.name}.loss calls backward() itself, so autocast=fp16 cannot scale those gradients. Return "
                "the sum of all losses, and let Weft call backward()."
            )
        if calls_backward and self.pattern.workload.trains_copies and self.pattern.step_options.accumulates:
            raise Incompatible(
                f"{self.name}.loss calls backward() itself, so those gradients are not weighted correctly across "
                "micro-batches. Return the sum of all losses and let Weft call backward(), or use accumulate=1."
            )
        if calls_backward and "loss" not in self.pattern.capabilities.step_may_read:
            if is_split or self.pattern.step_options.accumulates:
                raise Incompatible(
                    f"{self.name}.loss calls backward() itself, so those gradients are not weighted correctly "
                    "across workers and micro-batches. Return the sum of all losses and let Weft call backward(), or "
                    "use --workers 1 --pattern allreduce."
                )

    def _backward(self, batch: Any, loss: Tensor) -> dict[str, nn.Parameter]:
        """Run the backward pass, and return the parameters that have a gradient."""
        first_backward(self.task, self.model, batch, loss)
        self.watcher.check(1)
        self.buffers.written()
        used = {n: p for n, p in self.params.items() if p.grad is not None}
        if not used:
            raise TaskError(
                f"{self.name}.loss does not depend on any parameter of the model it was given. "
                "Compute it with that model."
            )
        return used

    def _loss_side_effects(self, used: Mapping[str, nn.Parameter], changed_option: str) -> SideEffects:
        """Describe what the loss has done to the parameters and the optimizer."""
        newly_frozen = next((n for n in self.trained if not self.params[n].requires_grad), "")
        current = dict(self.model.named_parameters())
        written_params = written(self.params, self.before)
        for n, (p, version, pointer) in self.frozen.items():
            if current.get(n) is not p or p._version != version or p.data_ptr() != pointer:
                written_params.append(n)
        changed_params = [n for n in written_params if n not in used or checksum(self.params[n]) != self.before[n][1]]
        return SideEffects(
            writes_parameter=describe_write(self.name, self.model, written_params),
            changes_parameter=describe_write(self.name, self.model, changed_params),
            sets_optimizer_option=changed_option and f"{self.name}.loss sets {changed_option!r} of the optimizer",
            freezes_parameter=newly_frozen and f"{self.name}.loss freezes parameter {newly_frozen!r} in training",
        )

    def _update(self, used: Mapping[str, nn.Parameter], has_declared_state: bool) -> UpdateFindings:
        """Run the optimizer step, and check what it has changed."""
        # The standard elementwise optimizers are known to have no side effects.
        step_watcher = None
        if has_hooks(self.optimizer) or type(self.optimizer) not in ELEMENTWISE:
            step_watcher = StepSideEffects(self.task, self.model, self.optimizer, used)
        loss_writes = self.attributes.changed()
        pointers = {n: p.data_ptr() for n, p in used.items()}
        rng_before = random_state(used.values())
        classes = known_subclasses()
        self._step_optimizer()

        is_random = random_state(used.values()) != rng_before
        check_savable(self.optimizer, self.params, self.pattern, classes)
        if step_watcher is not None:
            step_watcher.check(self.pattern)
        unsaved = unsaved_state_warning(self.attributes, has_declared_state)
        changed_attributes = [each for each in self.attributes.places() if each.path.startswith(("self.", "model."))]
        reassigns = describe_moved_parameter(f"Each step of {self.optimizer_name}", used, pointers)
        return UpdateFindings(
            is_custom=step_watcher is not None,
            is_random=is_random,
            loss_writes=loss_writes,
            changed_attributes=changed_attributes,
            unsaved=unsaved,
            reassigns=reassigns,
        )

    def _step_optimizer(self) -> None:
        try:
            self.stepper.first_step()
        except (TypeError, AssertionError, RuntimeError, ValueError) as error:
            if "closure" not in str(error):
                raise
            raise TaskError(
                f"{self.name}.optimizer returned {self.optimizer_name}, whose step needs a closure to reevaluate the "
                "loss. Use an optimizer that takes one gradient per step, such as SGD or AdamW."
            ) from error


def non_finite_loss_error(name: str, loss: float, advice: str) -> TaskError:
    error = TaskError(f"{name}.loss is {loss} on the first batch, before any update: {advice}")
    error.is_first_loss_non_finite = True
    return error


def describe_large_write(changed: list[Location]) -> str:
    sizes = {each.path: each.value.nbytes for each in changed if is_dense_array(each.value)}
    if not sizes or (max(sizes.values()) <= LARGE and sum(sizes.values()) <= MAX_COPIED_BYTES):
        return ""
    return f"Training writes to {max(sizes, key=sizes.__getitem__)}, which is too large to restore after a check"


def is_dense_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) or (isinstance(value, torch.Tensor) and value.layout is torch.strided)


def probe_repeated_writes(task: Task, model: nn.Module, batch: Callable[[], Any]) -> Outcome:
    """Check that another call of the loss changes no attributes. Those that are set only once do not count."""
    attributes = AttributeState(task, model)
    with isolated(model):
        trial_pass(task, model, batch(), undo=False)
    changed = attributes.changed()
    if not changed:
        return PASSED
    return Failed(
        f"{type(task).__name__}.loss changes {abbreviate_names(changed)} on every call, which here means once "
        "per micro-batch and several times per step."
    )


def weightings_of(means: LabelMeanCalls, examples: float) -> list[LossWeighting]:
    by_denominator: dict[float, LossWeighting] = {}
    for index, mean in enumerate(means.found):
        denominator = float(mean.denominator())
        if means.results[index].requires_grad and denominator > 0 and denominator not in by_denominator:
            has_class_weights = mean.class_weights is not None and len(mean.class_weights.unique()) > 1
            by_denominator[denominator] = LossWeighting(
                kind="labels",
                index=index,
                labels_per_example=denominator / examples,
                has_class_weights=has_class_weights,
                is_uneven=has_class_weights,
            )
    return list(by_denominator.values())[:MAX_WEIGHTINGS]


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


class RejectAutogradGrad(FunctionMode):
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
