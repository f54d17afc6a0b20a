"""The learning rates of a run, which the preflight finds by stepping a new scheduler without training."""

from __future__ import annotations

import math
import time
import warnings
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import copy
from typing import Any, NamedTuple

import numpy as np
from torch.optim import Optimizer, lr_scheduler

from weft.config import Sampling
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import scheduler_of
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.optimizers.schedule_steps import ROUNDS, position_of
from weft.engine.preflight.later_steps import SideEffectBlocked, blocking_side_effects
from weft.engine.side_effects import undoing
from weft.engine.state.schedule_trial import Point, copy_of, plan_schedule_undos, runs_users_code
from weft.task import Parameters, PerEpoch, Task
from weft.task_support.progress import progress_at
from weft.utils.tracebacks import one_line

MAX_STEPPED = 10_000  # the plan samples the rest of a longer schedule
MAX_STEPPING_S = 2.0  # a custom scheduler may be slow
SAMPLES = 1000
VANISHED = 0.0101  # of the peak; this includes two decays by a factor of 10
EARLY = 0.25  # of the run

#: Schedulers for which ``step(count)`` gives the same rate as ``count`` steps.
SEEKABLE = (
    lr_scheduler.ConstantLR,
    lr_scheduler.CosineAnnealingLR,
    lr_scheduler.CosineAnnealingWarmRestarts,
    lr_scheduler.CyclicLR,
    lr_scheduler.ExponentialLR,
    lr_scheduler.LambdaLR,
    lr_scheduler.LinearLR,
    lr_scheduler.MultiStepLR,
    lr_scheduler.OneCycleLR,
    lr_scheduler.PolynomialLR,
    lr_scheduler.StepLR,
)


class RunLength(NamedTuple):
    """The planned updates of a run, and how they divide into epochs."""

    steps: int
    sampling: Sampling

    @property
    def epochs(self) -> int | None:
        """The number of epochs that the run begins, or None if their length is unknown."""
        epochs = self.sampling.epochs_in(self.steps)
        return None if epochs is None else math.ceil(epochs)


class DryRun:
    """A new optimizer and scheduler of a task.

    Attributes:
        count: The number of rates that the scheduler sets, which is one per update or one per epoch.
        start: The optimizer's options and the task's attributes from before the task built the scheduler.
    """

    def __init__(self, task: Task, params: Parameters, length: RunLength) -> None:
        self.task = copy(task)  # a task may store its optimizer
        self.length = length
        self.error: Exception | None = None  # that has ended ``sample_rates``
        self._epochs = length.epochs
        with self._at(0):
            self.optimizer = build_optimizer(self.task, params)
            self.start = Point({}, copy_of(options_of(self.optimizer)), dict(vars(self.task)))
            schedule = self.task.schedule(self.optimizer, length.steps)
        self.scheduler = scheduler_of(schedule)
        self.is_per_epoch = isinstance(schedule, PerEpoch)
        self.has_known_steps = not self.is_per_epoch or self._epochs is not None
        self.count = length.steps
        if schedule is None or isinstance(schedule, lr_scheduler.ReduceLROnPlateau):
            self.count = 0
        elif self.is_per_epoch:
            self.count = self._epochs or 2  # one step shows what the scheduler changes

    def __iter__(self) -> Iterator[int]:
        """Step the scheduler through the run. For each rate, yield the number of updates that precede it."""
        for index in range(self.count):
            step = self.step_of(index)
            if index:
                with self._at(step):
                    self.scheduler.step()
            yield step

    def step_of(self, index: int) -> int:
        step, _ = position_of(index, self.length.sampling, self.is_per_epoch)
        return step

    def undoing_steps(self) -> AbstractContextManager[None]:
        """Return a context after which the global variables of the schedule are as they were, for the next dry run."""
        return undoing(plan_schedule_undos(self.task, self.scheduler) if runs_users_code(self.scheduler) else [])

    def seek(self, index: int) -> bool:
        """Skip ahead to a later rate. Return False if the scheduler cannot do that."""
        scheduler = self.scheduler
        start = 0
        if type(scheduler) is lr_scheduler.SequentialLR:
            phase = bisect_right(scheduler._milestones, index)
            start = [0, *scheduler._milestones][phase]
            scheduler = scheduler._schedulers[phase]
        if type(scheduler) not in SEEKABLE:
            return False
        with self._at(self.step_of(index)):
            scheduler.step(index - start)
        return True

    @contextmanager
    def _at(self, step: int) -> Iterator[None]:
        epoch = int(self.length.sampling.epochs_in(step) or 0)
        with (
            progress_at(self.task, step=step, epoch=epoch, total_steps=self.length.steps, total_epochs=self._epochs),
            warnings.catch_warnings(action="ignore"),  # torch warns that optimizer.step() was not called
        ):
            yield


def find_lr_drop(run: DryRun) -> int | None:
    """Return the first step whose learning rate is at most half of a positive peak, or None if there is none."""
    highest = 0.0
    with run.undoing_steps():
        for step in run:
            rate = float(run.optimizer.param_groups[0]["lr"])
            if highest > 0 and rate <= highest / 2:
                return step
            highest = max(highest, rate)
    return None


def lr_at(run: DryRun, step: int) -> float | None:
    """Return the learning rate after ``step`` updates, or None if that is not known in advance."""
    if run.has_known_steps and step < run.length.steps:
        with run.undoing_steps():
            for index, _ in enumerate(run):
                if run.step_of(index + 1) > step:
                    return float(run.optimizer.param_groups[0]["lr"])
    return None


def largest_rate(optimizer: Optimizer) -> float | None:
    """Return the largest learning rate of any parameter group, or None if the optimizer has no such number."""
    with suppress(KeyError, TypeError, ValueError, RuntimeError):
        return max(float(group["lr"]) for group in optimizer.param_groups)
    return None


def sample_rates(run: DryRun) -> dict[int, float]:
    """Return the largest learning rate by the number of preceding updates, as far as it is cheap to compute."""
    rates = {}
    deadline = time.monotonic() + MAX_STEPPING_S
    try:
        for step in run:
            rates[step] = largest_rate(run.optimizer) or 0.0
            if len(rates) == MAX_STEPPED or time.monotonic() > deadline:
                break
        if len(rates) < run.count:
            for index in sorted(set(map(round, np.geomspace(len(rates), run.count - 1, SAMPLES)))):
                if not run.seek(index):
                    break
                rates[run.step_of(index)] = largest_rate(run.optimizer) or 0.0
    except SideEffectBlocked:
        pass
    except Exception as error:
        run.error = error
    return rates


def forecast_rates(
    task: Task, params: Parameters, length: RunLength, scheduler: Any, first_rate: float | None
) -> tuple[str, str]:
    """Return the plan's description of the learning rate, and a warning. Either may be empty.

    Args:
        scheduler: The one that the preflight has built, or None.
        first_rate: The result of ``largest_rate`` before the first step.
    """
    if first_rate is None:
        return "", ""
    if scheduler is None:
        return f"{first_rate:.3g}, without a scheduler", ""
    name = type(scheduler).__name__
    if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
        return f"{first_rate:.3g} at the start ({name}, stepped per evaluation)", ""
    try:
        with blocking_side_effects():  # a scheduler may log or save
            run = DryRun(task, params, length)
            rates = sample_rates(run) if run.has_known_steps else {}
    except Exception:  # a line of the plan must not prevent a run
        return f"{first_rate:.3g} at the start ({name})", ""

    unit = "epoch" if run.is_per_epoch else "update"
    how = f"({name}, stepped per {'round' if length.sampling is ROUNDS else unit})"
    if not rates:
        return f"{first_rate:.3g} at the start {how}", ""
    last = max(rates)
    end = "the end" if last == run.step_of(run.count - 1) else f"step {last + 1:,}, and not computed beyond it"
    text = f"{rates[0]:.3g} at the start, {max(rates.values()):.3g} at the peak, {rates[last]:.3g} at {end} {how}"
    if run.error is not None and type(scheduler) in (*SEEKABLE, lr_scheduler.SequentialLR):  # others may need training
        return text, (
            f"In a trial, {name} failed after step {last + 1:,} of {length.steps:,} ({one_line(run.error)}), which "
            "would end the run. Derive the scheduler's settings from total_steps."
        )
    return text, early_decay_warning(run, rates) or slow_schedule_warning(run)


def declared_lengths(scheduler: Any, *attributes: str) -> set[int]:
    """Return the lengths that a scheduler or its last phase has in ``attributes``, with and without earlier phases."""
    start = 0
    if type(scheduler) is lr_scheduler.SequentialLR:
        start = max(scheduler._milestones, default=0)
        scheduler = scheduler._schedulers[-1]
    lengths = (getattr(scheduler, name, None) for name in attributes)
    return {length + offset for length in lengths if isinstance(length, int) for offset in (0, start)}


def slow_schedule_warning(run: DryRun) -> str:
    """Return a warning if a scheduler counts updates but is stepped once per epoch, or ""."""
    steps = run.length.steps
    if run.count == steps or steps not in declared_lengths(run.scheduler, "T_max", "total_steps", "total_iters"):
        return ""
    return (
        f"{type(run.scheduler).__name__} is set up for {steps:,} steps, but weft.PerEpoch steps it only {run.count:,} "
        "times. Remove weft.PerEpoch, or use self.progress.total_epochs instead of total_steps."
    )


def early_decay_warning(run: DryRun, rates: dict[int, float]) -> str:
    """Return a warning if the rates suggest that a scheduler counts epochs but is stepped more often, or ""."""
    steps = run.length.steps
    epochs = run.length.epochs or 0
    has_rounds = run.length.sampling is ROUNDS
    if epochs < 2 or (not has_rounds and (run.is_per_epoch or epochs == steps)):
        return ""

    # A cosine does not stay at its minimum.
    floor = VANISHED * max(rates.values())
    useful_steps = max((step + 1 for step, rate in rates.items() if rate > floor), default=0)
    if epochs in declared_lengths(run.scheduler, "T_max") and epochs <= EARLY * steps:
        problem = f"reaches its minimum after {epochs:,} of {steps:,} steps, and then oscillates"
    elif 0 < useful_steps <= EARLY * max(rates):
        problem = f"stays at 1% of its peak or less after {useful_steps:,} of {steps:,} steps"
    else:
        return ""

    name = type(run.scheduler).__name__
    if has_rounds:
        return (
            f"The learning rate {problem}. A federated run steps {name} after every round, even with weft.PerEpoch. "
            "Derive the scheduler's settings from total_steps."
        )
    return (
        f"The learning rate {problem}. Weft steps {name} after every update. If it counts epochs, return "
        f"weft.PerEpoch(scheduler) from {type(run.task).__name__}.schedule."
    )
