"""Tests whether a scheduler's ``state_dict`` restores it, by the rates that new schedulers compute.

A scheduler that its state restores gives the same next rate for that state, whatever it has computed before. So one
scheduler steps in order, and another one repeats these steps in reverse order, each from the state that preceded it.
Any state that a function keeps in a closure, an iterator or a global then gives another rate.
"""

from __future__ import annotations

import io
import math
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

from torch import Tensor, nn
from torch.optim import Optimizer, lr_scheduler

from weft.engine.optimizers.epoch_schedule import scheduler_of, schedulers_in
from weft.engine.optimizers.metric_schedule import MetricSchedule
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.side_effects import Undo, plan_undos, restore_children, restore_items, undoing
from weft.task import Task
from weft.task_support.progress import progress_at, set_position
from weft.utils.run_record import plain_value

#: The schedulers of torch that may call a function of the user.
WITH_FUNCTIONS = (lr_scheduler.LambdaLR, lr_scheduler.MultiplicativeLR, lr_scheduler.CyclicLR)


class Point(NamedTuple):
    """What a checkpoint holds about a schedule."""

    state: Mapping[str, Any]
    options: list[dict[str, Any]]  # of the optimizer's parameter groups
    attributes: dict[str, Any]  # of the task


class Moment(NamedTuple):
    """The state of training that a scheduler sees in one step."""

    position: tuple[int, int]  # the completed updates and epochs
    inputs: Mapping[str, Any] = {}  # new values for attributes of the task


class Step(NamedTuple):
    """One step of a scheduler."""

    position: tuple[int, int]
    before: Point
    rates: list[Any]


class Course(NamedTuple):
    steps: list[Step]
    has_failed: bool  # an error has ended it

    @property
    def rates(self) -> list[list[Any]]:
        return [step.rates for step in self.steps]


def runs_users_code(schedule: Any) -> bool:
    """Return False if ``schedule`` consists of torch's schedulers, whose attributes are all that they have."""
    if schedule is None or isinstance(schedule, MetricSchedule | lr_scheduler.ReduceLROnPlateau):
        return False
    return any(
        type(each).__module__ != lr_scheduler.__name__ or isinstance(each, WITH_FUNCTIONS)
        for each in schedulers_in(schedule)
    )


def copy_of(state: Any) -> Any:
    """Copy the containers and the scalar tensors in ``state``. Unlike ``deepcopy``, this never copies a model."""
    if type(state) is dict:
        return {key: copy_of(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(copy_of, state))
    if isinstance(state, Tensor) and state.numel() == 1:
        return state.detach().clone()
    return state.copy() if isinstance(state, set | deque) else state


def rates_in(groups: Sequence[Mapping[str, Any]]) -> list[Any]:
    return [plain_value(group.get("lr")) for group in groups]


def plan_schedule_undos(task: Task, schedule: Any) -> list[Undo]:
    """Return what undoes the effects of ``task.schedule``, and of the steps of a scheduler like ``schedule``."""
    schedulers = schedulers_in(schedule)
    optimizer = getattr(schedulers[0], "optimizer", None)
    held = [value for each in schedulers for value in vars(each).values() if value is not optimizer]
    roots = [task.schedule, *map(type, schedulers), *held]  # the whole task would include its data
    namespaces = [vars(each) for each in (task, *schedulers)]
    return [
        *plan_undos(cast(Task, roots), nn.Module(), has_written_parameters=False),
        *(partial(restore_children, each, dict(each)) for each in namespaces),
    ]


@dataclass
class ScheduleTrial:
    """Builds and steps new schedulers on the task's optimizer.

    Attributes:
        schedule: An existing scheduler of the task, which stays as it is.
        start: The options and attributes from before the task built that one.
        keeps_attributes: Whether the task's attributes count as part of the saved state.
    """

    task: Task
    optimizer: Optimizer
    schedule: Any
    start: Point
    total_steps: int
    keeps_attributes: bool

    def __post_init__(self) -> None:
        optimizer = self.optimizer
        groups = optimizer.param_groups
        dicts: list[Any] = [*groups, optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks]
        self._undos = plan_schedule_undos(self.task, self.schedule)
        self._undos += [partial(restore_children, each, dict(each)) for each in dicts]
        self._undos.append(partial(restore_items, groups, list(groups)))

    @contextmanager
    def new_scheduler(self) -> Iterator[Any]:
        """Yield a scheduler as a restart builds it, and undo its side effects on exit."""
        with undoing(self._undos), progress_at(self.task, step=0, epoch=0), redirect_stdout(io.StringIO()):
            self._set_options(self.start.options)
            restore_children(vars(self.task), self.start.attributes)
            self.optimizer._opt_called = True  # type: ignore[attr-defined]  # or the scheduler would warn about that
            yield scheduler_of(self.task.schedule(self.optimizer, self.total_steps))

    def load(self, scheduler: Any, point: Point) -> None:
        self._set_options(point.options)
        scheduler.load_state_dict(copy_of(point.state))
        vars(self.task).update(point.attributes)

    def _set_options(self, options: Sequence[Mapping[str, Any]]) -> None:
        for group, values in zip(self.optimizer.param_groups, options, strict=False):  # training may add groups
            restore_children(group, {**copy_of(values), "params": group["params"]})

    def follow(self, scheduler: Any, moments: Iterable[Moment], timeout_s: float = math.inf) -> Course:
        """Step ``scheduler`` once at each of the ``moments``."""
        steps: list[Step] = []
        deadline = time.monotonic() + timeout_s
        try:
            for position, inputs in moments:
                vars(self.task).update(inputs)
                attributes = dict(vars(self.task) if self.keeps_attributes else inputs)
                before = Point(copy_of(scheduler.state_dict()), copy_of(options_of(self.optimizer)), attributes)
                steps.append(Step(position, before, self._step(scheduler, position)))
                if time.monotonic() > deadline:
                    break
        except Exception:  # it may need something that only training provides
            return Course(steps, has_failed=True)
        return Course(steps, has_failed=False)

    def is_restored(self, course: Course) -> bool:
        """Return True if a new scheduler repeats each step of ``course`` from the state that preceded it."""
        try:
            with self.new_scheduler() as scheduler:
                for step in reversed(course.steps):
                    self.load(scheduler, step.before)
                    if self._step(scheduler, step.position) != step.rates:
                        return False
        except Exception:  # such as an exhausted iterator
            return False
        return True

    def _step(self, scheduler: Any, position: tuple[int, int]) -> list[Any]:
        set_position(self.task, *position)
        scheduler.step()
        return rates_in(self.optimizer.param_groups)
