"""Detects tasks that add parameters to the optimizer during training.

A single trial step cannot reveal this. Instead, the check steps the scheduler in advance and searches the code of
``Task.loss`` for ``add_param_group``.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import unwrap
from types import CodeType
from typing import Any

import torch
from torch import nn

from weft.engine.pattern import Pattern
from weft.engine.preflight.learning_rates import DryRun, RunLength
from weft.task import Parameters, Task

MAX_STEPS = 100_000  # how far a scheduler is run ahead; workers detect a later addition when it happens
ADD = "add_param_group"


def why_not(
    task: Task,
    params: Mapping[str, nn.Parameter],
    optimizer: torch.optim.Optimizer,
    pattern: Pattern,
    length: RunLength,
) -> str:
    """Return an error message if the task adds parameters to its optimizer mid-run and ``pattern`` cannot handle it.

    Return "" otherwise.
    """
    is_settled = pattern.capabilities.splits_model or not pattern.capabilities.workers_run_optimizer
    trains_copies = pattern.workload.trains_copies
    held = {id(p) for group in optimizer.param_groups for p in group["params"]}
    if not (is_settled or trains_copies) or all(id(p) in held for p in params.values()):
        return ""
    name = type(task).__name__
    names = names_in(task, "loss")
    adds = f"{name}.loss adds parameters to the optimizer during training ({ADD})" if ADD in names else ""
    if is_settled and not adds and (addition := step_that_adds_parameters(task, params, length)) is not None:
        step, kind = addition
        adds = f"{name}'s schedule ({kind}) adds parameters to the optimizer after step {step} ({ADD})"
    if adds:
        return (
            f"{adds}, but pattern {pattern.name!r} assigns parameters to optimizers before training. Give the "
            "optimizer all parameters from the start, and put the late ones in a group whose learning rate the "
            "schedule keeps at 0 until then. Or use --pattern allreduce."
        )
    return ""


def step_that_adds_parameters(
    task: Task, params: Mapping[str, nn.Parameter], length: RunLength
) -> tuple[int, str] | None:
    """Step a custom scheduler in advance to find out whether it adds parameters to the optimizer.

    Return the step at which it does so and the scheduler's class name, or None if no parameters are added within
    the run or ``MAX_STEPS``.
    """
    held = 0
    kind = ""
    run = DryRun(task, Parameters(params), length._replace(steps=length.steps + 1))
    schedule = run.scheduler
    for index, step in enumerate(run):
        now = sum(len(group["params"]) for group in run.optimizer.param_groups)
        if step and now != held:
            return step, kind
        held = now
        kind = type(schedule).__name__
        every = (schedule, *getattr(schedule, "_schedulers", ()))
        if index == MAX_STEPS or all(type(each).__module__.startswith("torch.") for each in every):
            break
    return None


def names_in(task: Task, method: str) -> set[str]:
    """Return the global and attribute names that appear in the code of the task's ``method``.

    The search follows calls to other methods of the task, except for ``optimizer`` and ``schedule``.
    """
    all_names = set[str]()
    left = [method]
    done = {"optimizer", "schedule"}
    while left:
        if (name := left.pop()) in done:
            continue
        done.add(name)
        for kind in type(task).__mro__:
            if kind is Task or name not in vars(kind):
                continue
            names = names_of(getattr(unwrap(vars(kind)[name]), "__code__", None))
            all_names |= names
            left += names
            if "super" not in names:
                break
    return all_names


def names_of(code: Any) -> set[str]:
    """Return the names used in ``code``, including its nested functions."""
    if not isinstance(code, CodeType):
        return set()
    return {*code.co_names}.union(*(names_of(each) for each in code.co_consts))
