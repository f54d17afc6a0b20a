"""Inspection and validation of a task's optimizer and scheduler in the preflight."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.attributes.state_warnings import unsavable_state_warning
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.inspection.fingerprints import fingerprint, sampled
from weft.engine.inspection.object_parts import inspectable_children
from weft.engine.inspection.traversal import ATOMS, ATTRIBUTE_LIMITS, Traversal, children, is_opaque
from weft.engine.metric_goals import NO_VALIDATION
from weft.engine.model.parameters import describe_foreign_parameter
from weft.engine.optimizers.combined_optimizer import CombinedOptimizer, parts_of
from weft.engine.optimizers.elementwise_optimizers import has_hooks
from weft.engine.optimizers.optimizer_modes import has_modes
from weft.engine.optimizers.optimizer_state import (
    NO_PARAMETER,
    custom_entries,
    inner_optimizers,
    optimizer_state_by_name,
)
from weft.engine.optimizers.parameter_replacement import foreign_parameters_message
from weft.engine.optimizers.tensor_subclasses import rebuild_subclasses
from weft.engine.pattern import Pattern
from weft.engine.preflight.learning_rates import DryRun, RunLength
from weft.engine.training.compressed_buffers import momentum_of, set_momentum
from weft.errors import CheckpointError, Incompatible, TaskError
from weft.resilience.checkpoint.state import encode
from weft.task import Parameters, PerEpoch, Task


def check_optimizer(optimizer: Any, params: dict[str, nn.Parameter], name: str) -> None:
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TaskError(
            f"{name}.optimizer returned {type(optimizer).__name__}. Return a torch optimizer over the given params, "
            "or a list of optimizers over different parameters."
        )
    if not hasattr(optimizer, "_optimizer_step_pre_hooks"):
        raise TaskError(
            f"{type(optimizer).__name__} does not call Optimizer.__init__, so it has no hooks and no state that can "
            "be saved. Call super().__init__(params, defaults) in its __init__."
        )
    parts = optimizer.parts if isinstance(optimizer, CombinedOptimizer) else ()
    for part in parts:
        has_own_state = type(part).load_state_dict is not torch.optim.Optimizer.load_state_dict
        if has_hooks(part) or has_modes(part) or has_own_state or inner_optimizers(part):
            raise TaskError(
                f"{type(part).__name__} has step hooks, train() and eval() modes, its own load_state_dict or a nested "
                "optimizer, which Weft supports only for a single optimizer. Return one with several parameter groups."
            )
    given = {id(p) for p in params.values()}
    held = [p for g in optimizer.param_groups for p in g["params"]]
    if foreign := [p for p in held if id(p) not in given]:
        raise TaskError(foreign_parameters_message(name, len(foreign)) + describe_foreign_parameter(foreign[0]))


def check_schedule(schedule: Any, name: str) -> None:
    if isinstance(schedule, PerEpoch):
        schedule = schedule.scheduler
        if schedule is None:
            raise TaskError(f"{name}.schedule returned weft.PerEpoch(None). Pass it a scheduler, or return None.")
        if isinstance(schedule, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise TaskError(
                f"{name}.schedule wraps ReduceLROnPlateau in weft.PerEpoch, but that scheduler steps after each "
                "evaluation. Return it without weft.PerEpoch, and choose the interval with --eval-every."
            )
    if schedule is not None and not isinstance(schedule, torch.optim.lr_scheduler.LRScheduler):
        raise TaskError(f"{name}.schedule returned {type(schedule).__name__}. Return a torch LRScheduler, or None.")


def monitored_metric(task: Task, mode: str, goals: Mapping[str, str]) -> str:
    """Return the name of the metric that the task's ReduceLROnPlateau should monitor.

    ``mode`` is the scheduler's mode. If it is empty, the task has no such scheduler and the result is "". Raise
    TaskError if no metric in ``goals`` fits.
    """
    if not mode:
        return ""
    name = type(task).__name__
    possible = ", ".join(goals)
    if not goals:
        raise TaskError(
            f"{name}.schedule returned ReduceLROnPlateau, which monitors a validation metric, but {NO_VALIDATION}. "
            "Return one, or use another scheduler."
        )
    metric = task.schedule_metric or ("loss" if mode == "min" else next((n for n in goals if goals[n] == mode), ""))
    if not metric:
        raise TaskError(
            f"{name}.schedule returned ReduceLROnPlateau(mode={mode!r}), but no metric is declared as "
            "higher-is-better. Set schedule_metric on the task to the metric that the scheduler should monitor. "
            f"Choose from: {possible}."
        )
    if metric not in goals:
        raise TaskError(
            f"{name}.schedule_metric is {metric!r}, which the task does not measure. Choose from: {possible}."
        )
    if goals[metric] not in ("", mode):
        raise TaskError(
            f"{name}.schedule returned ReduceLROnPlateau(mode={mode!r}), which would lower the learning rate while "
            f"{metric} improves. Use mode={goals[metric]!r}, or set schedule_metric to another metric."
        )
    return metric


def check_between_steps(
    optimizer: torch.optim.Optimizer, stepped: Mapping[str, nn.Parameter], pattern: Pattern
) -> None:
    """Raise Incompatible if the optimizer relies on behavior between steps that the run does not provide.

    This applies to ``train()`` and ``eval()`` methods, which only some patterns call, and to a custom ``zero_grad``
    that leaves gradients in place. Call this after one optimizer step.
    """
    kind = type(optimizer)
    if has_modes(optimizer) and not pattern.capabilities.supports_optimizer_modes:
        raise Incompatible(
            f"{kind.__name__} has train() and eval() modes, which switch between training and evaluation weights. "
            f"Pattern {pattern.name!r} does not support such optimizers. Use --pattern allreduce."
        )
    if kind.zero_grad is torch.optim.Optimizer.zero_grad:
        return
    optimizer.zero_grad()
    if left := next((name for name, p in stepped.items() if p.grad is not None and bool(p.grad.any())), ""):
        raise Incompatible(
            f"{kind.__name__}.zero_grad leaves a gradient in parameter {left!r}, but Weft clears all gradients before "
            "each step. To carry values over to the next step, store them in optimizer.state."
        )


def check_savable(
    optimizer: torch.optim.Optimizer, params: Mapping[str, nn.Parameter], pattern: Pattern, classes: Sequence[type]
) -> None:
    """Raise an error if a checkpoint could not save or restore the optimizer's state. Call this after one step.

    ``classes`` are the tensor subclasses that existed before that step, which a resumed worker has too.
    """
    name = " and ".join(type(part).__name__ for part in parts_of(optimizer))
    state = optimizer_state_by_name(optimizer, params)
    if pattern.workload.trains_copies:  # a client's state ends with its round
        state["state"] = {}
    for entries in state["state"].values():
        if not isinstance(entries, dict):
            raise TaskError(
                f"{name} stores a {type(entries).__name__} as the state of a parameter, but a checkpoint needs a dict. "
                'Store it under a key, as in self.state[p]["momentum"].'
            )
    if NO_PARAMETER in state["state"] and pattern.capabilities.splits_model:
        raise Incompatible(
            f"{name} stores {next(iter(state['state'][NO_PARAMETER]))!r} in its state without a parameter, which "
            "patterns that split the model cannot save. Store it in a parameter group, or use --pattern allreduce."
        )

    # The state of a parameter that the preflight has not built has no values.
    state = tree_map_only(torch.Tensor, lambda each: torch.empty(0) if each.is_meta else each, state)
    try:
        encode(f"the state of {name}", state)
        for owner, entries in state["state"].items():
            device = params[owner].device if owner in params else torch.device("cpu")
            rebuild_subclasses(entries, optimizer, device, classes)
    except CheckpointError as error:
        raise TaskError(error.message) from error


def check_without_optimizer(task: Task, model: nn.Module, batch: Any, before: Mapping[str, Any]) -> None:
    """Raise Incompatible if the loss reads attributes that ``Task.optimizer`` or ``Task.schedule`` sets.

    When servers run the optimizer, workers call neither method. ``before`` holds the task's attributes from before
    those calls.
    """
    attributes = vars(task)
    made = {name: value for name, value in attributes.items() if name not in before}
    for name in made:
        del attributes[name]
    try:
        trial_pass(task, model, batch)
    except AttributeError as error:
        if error.name in made:
            raise Incompatible(
                f"{type(task).__name__}.loss needs self.{error.name}, which its optimizer() or schedule() sets. With "
                "this pattern, only servers call those methods, so workers do not have the attribute. Set it in "
                "__init__() or model(), or use --pattern allreduce."
            ) from error
    except Exception:  # the trial step has already accepted this batch
        pass
    finally:
        attributes |= made


def held_parameters(task: Task, has_hook: bool = False) -> dict[torch.Tensor, str]:
    """Return the parameters of all modules in the task's attributes, each with the path of its module.

    If the task has an ``after_update`` hook, plain tensors count too, because a weight average may consist of them.
    """
    paths: dict[torch.Tensor, str] = {}
    traversal = Traversal(inspectable_children(task), ATTRIBUTE_LIMITS)
    for node in traversal:
        if isinstance(node.value, nn.Module):
            paths = dict.fromkeys(node.value.parameters(), node.path) | paths
        elif has_hook and isinstance(node.value, torch.Tensor) and node.value.layout is torch.strided:
            paths.setdefault(node.value, node.path)
        elif not isinstance(node.value, ATOMS) and not is_opaque(node.value):
            traversal.enter(node, children(node.value))
    return paths


def find_copied_model(task: Task, model: nn.Module, before: Mapping[torch.Tensor, str], has_hook: bool = False) -> str:
    """Return the path of a copy of some of the model that ``Task.optimizer`` has stored in the task, or "".

    ``before`` is the result of ``held_parameters`` before that call.
    """
    model_params = set(model.parameters())
    made = {p: path for p, path in held_parameters(task, has_hook).items() if p not in before and p not in model_params}
    if not made:
        return ""

    def digest(p: torch.Tensor) -> str | None:
        if p.is_meta or not p.numel():
            return None
        sample = sampled(p.detach())
        return None if sample.min() == sample.max() else fingerprint(sample)  # constants are equal by chance

    digests = set(map(digest, model_params)) - {None}
    return next((path for p, path in made.items() if digest(p) in digests), "")


def has_momentum(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if any parameter group has a nonzero ``momentum`` or ``betas[0]``."""
    return any(group.get("momentum") or (group.get("betas") or (0,))[0] for group in optimizer.param_groups)


def momentum_before(
    task: Task,
    params: Parameters,
    pattern: Pattern,
    optimizer: torch.optim.Optimizer,
    length: RunLength,
    sparse: bool,
) -> tuple[float, bool] | str:
    """Check whether the optimizer's momentum can be applied to the gradients before they are exchanged.

    Return the result of ``plain_momentum`` if it can, and otherwise a string that explains why not.
    """
    if sparse:
        return "some gradients are sparse"
    if pattern.step_options.clips_gradients and not pattern.nests:  # a nested pattern clips only its own exchange
        return "clip_norm would clip the momentum, which is larger than the gradient"
    momentum = plain_momentum(optimizer)
    if not isinstance(momentum, str) and pattern.resolver.needs_momentum:
        if (schedule := scheduler_setting_momentum(task, params, momentum[0] / 2, length)) is not None:
            return f"{schedule} changes the momentum during the run"
    return momentum


def plain_momentum(optimizer: torch.optim.Optimizer) -> tuple[float, bool] | str:
    """Return the optimizer's momentum as ``(factor, is_mean)``, if it can be applied outside the optimizer.

    This works for plain SGD, Adam and AdamW with one factor for all parameters. ``is_mean`` is True for Adam's running
    mean, and False for SGD's running sum. For other optimizers, return a string that explains why not.
    """
    groups = optimizer.param_groups
    if type(optimizer) is torch.optim.SGD:
        factors = {group["momentum"] for group in groups}
        if any(g["nesterov"] or g["dampening"] or (g["weight_decay"] and g["momentum"]) for g in groups):
            return "its nesterov, dampening or weight_decay needs the momentum to be applied after averaging"
    elif type(optimizer) in (torch.optim.Adam, torch.optim.AdamW):
        factors = {group["betas"][0] for group in groups}
        if any(g["weight_decay"] and not g.get("decoupled_weight_decay", True) for g in groups):
            return "its weight_decay enters the momentum (unlike that of AdamW)"
    else:
        return "it is not torch's SGD, Adam or AdamW"
    if len(factors) > 1:
        return "its parameter groups have different momentum values"
    if not 0 < (factor := float(factors.pop())) < 1:
        return f"its momentum is {factor:g}"
    return factor, type(optimizer) is not torch.optim.SGD


def scheduler_setting_momentum(task: Task, params: Parameters, other: float, length: RunLength) -> str | None:
    """Return the class name of the task's scheduler if it changes the momentum, or None.

    The test sets the momentum to ``other``, steps the scheduler through the run, and checks whether that value is
    overwritten.
    """
    run = DryRun(task, params, length)
    for step in run:
        if step == 0:
            set_momentum(run.optimizer.param_groups, other)
        elif any(momentum_of(group) != other for group in run.optimizer.param_groups):
            return type(run.scheduler).__name__
    return None


class StepSideEffects:
    """A check for side effects of an optimizer step, such as a hook that updates a weight average.

    Create it before the step, and call ``check`` afterward.
    """

    def __init__(
        self, task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, stepped: Mapping[str, nn.Parameter]
    ) -> None:
        """Record the current state. ``stepped`` holds the parameters that have a gradient, by name."""
        self.kind = type(optimizer).__name__
        self.attributes = AttributeState(task, model, optimizer)
        self.others = {n: t for n, t in (*model.named_parameters(), *model.named_buffers()) if n not in stepped}
        self.before = {n: fingerprint(t, quick=True) for n, t in self.others.items()}

    def check(self, pattern: Pattern) -> None:
        """Raise Incompatible if the step wrote to something that ``pattern`` cannot keep consistent across workers."""
        in_task = (name for name in self.attributes.changed() if name.startswith("self."))
        for where, writes in (("task", in_task), ("model", self._written(False)), ("frozen", self._written(True))):
            if where not in pattern.capabilities.step_may_write and (what := next(writes, "")):
                raise Incompatible(
                    f"Each step of {self.kind} also writes to {what}, for example to keep an average of the weights. "
                    f"Pattern {pattern.name!r} does not support this, because not every worker runs every optimizer "
                    "step on the full model. Use --pattern allreduce, or remove that write."
                )

    def _written(self, frozen: bool) -> Iterator[str]:
        for name, tensor in self.others.items():
            is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
            if is_frozen is frozen and fingerprint(tensor, quick=True) != self.before[name]:
                yield f"{name!r} of the model"


def unsaved_state_warning(attributes: AttributeState, has_declared_state: bool) -> str:
    """Return a warning if training changes plain attributes that no checkpoint can hold, or ""."""
    optimizer = attributes.optimizer
    state = optimizer.state_dict() if optimizer is not None else {}
    lost = [*attributes.state(task_keys=() if has_declared_state else None)[1], *custom_entries(state)[1]]
    return unsavable_state_warning(lost) if lost else ""
