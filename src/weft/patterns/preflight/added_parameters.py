"""Whether a task gives its optimizer more parameters in the course of training (``add_param_group``).

One step does not show it. So a schedule goes through all steps beforehand, and the names in the loss's code tell the rest.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from copy import copy
from inspect import unwrap
from types import CodeType
from typing import Any

import torch
from torch import nn

from weft.patterns.base import Pattern
from weft.patterns.preflight.optimizer import scheduled
from weft.task import Parameters, Task

LOOKED_S = 1.0  # at the steps of a schedule
ADD = "add_param_group"


def why_not(
    task: Task,
    params: Mapping[str, nn.Parameter],
    optimizer: torch.optim.Optimizer,
    pattern: Pattern,
    total_steps: int,
) -> str:
    """Why the task cannot run where it is settled before training which optimizer steps which parameter; empty: it can."""
    is_settled, has_clients = (
        pattern.capabilities.splits_model or not pattern.capabilities.workers_run_optimizer,
        pattern.workload.num_clients is not None,
    )
    held = {id(p) for group in optimizer.param_groups for p in group["params"]}
    if not (is_settled or has_clients) or all(id(p) in held for p in params.values()):
        return ""
    who, names = type(task).__name__, names_in(task, "loss")
    adds = f"{who}.loss gives the optimizer more parameters during training ({ADD})" if ADD in names else ""
    if is_settled and not adds and (found := step_of_schedule(task, params, total_steps)) is not None:
        step, kind = found
        adds = f"{who}'s schedule ({kind}) gives the optimizer more parameters after step {step} ({ADD})"
    if adds:
        return (
            f"{adds}, and under pattern {pattern.name!r} it is settled before training what each optimizer steps: give the optimizer all from the start, those that are to wait in a "
            "group whose learning rate the schedule keeps at 0 until then; or use --pattern allreduce."
        )
    return ""


def step_of_schedule(task: Task, params: Mapping[str, nn.Parameter], total_steps: int) -> tuple[int, str] | None:
    """After which step a schedule of the task's own first adds parameters, and its kind. None: in no step that was looked at."""
    until, held, kind = time.perf_counter() + LOOKED_S, 0, ""
    # a copy, for a task may keep its optimizer
    for step, optimizer, schedule in scheduled(copy(task), Parameters(params), total_steps + 1):
        now = sum(len(group["params"]) for group in optimizer.param_groups)
        if step and now != held:
            return step, kind
        held, kind = now, type(schedule).__name__
        every = (schedule, *getattr(schedule, "_schedulers", ()))
        if time.perf_counter() > until or all(type(each).__module__.startswith("torch.") for each in every):
            break
    return None


def names_in(task: Task, method: str) -> set[str]:
    """All names in the code of a task's method, and of those of its other methods that this one names."""
    found, left = set[str](), [method]
    done = {"optimizer", "schedule"}
    while left:
        if (name := left.pop()) in done:
            continue
        done.add(name)
        for kind in type(task).__mro__:
            if kind is Task or name not in vars(kind):
                continue
            names = names_of(getattr(unwrap(vars(kind)[name]), "__code__", None))
            found |= names
            left += names
            if "super" not in names:
                break
    return found


def names_of(code: Any) -> set[str]:
    """With those of the functions inside it."""
    if not isinstance(code, CodeType):
        return set()
    return {*code.co_names}.union(*(names_of(each) for each in code.co_consts))
