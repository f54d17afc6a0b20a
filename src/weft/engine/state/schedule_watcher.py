"""Tells whether a restart would continue a running schedule, without stepping that schedule ahead."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from weft.engine.context import Context
from weft.engine.optimizers.epoch_schedule import EpochSchedule, scheduler_of
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.state.schedule_trial import Moment, Point, ScheduleTrial, copy_of, rates_in
from weft.task_support.progress import current_position

LOOKAHEAD = 100  # steps, within which a counter of bad steps usually changes the rate


class ScheduleWatcher:
    """Steps a scheduler, and remembers its latest step so that a new scheduler can repeat it.

    Args:
        start: The optimizer's options and the task's attributes from before the task built ``schedule``.
    """

    def __init__(self, ctx: Context, optimizer: Optimizer, schedule: Any, start: Point) -> None:
        self.ctx = ctx
        self.optimizer = optimizer
        self.schedule = schedule
        self._start = start
        self._first_rates = rates_in(optimizer.param_groups)
        self._before: Point | None = None
        self._after: list[dict[str, Any]] = []  # reading the rates would wait for a GPU
        self._position = (0, 0)

    def step(self) -> None:
        scheduler = scheduler_of(self.schedule)
        task = self.ctx.task
        self._position = current_position(task)
        self._before = Point(scheduler.state_dict(), copy_of(options_of(self.optimizer)), dict(vars(task)))
        scheduler.step()
        self._after = copy_of(options_of(self.optimizer))

    def would_continue(self) -> bool:
        """Return True if a new scheduler gives the latest rates from the state before them, and then the same ones."""
        if self._before is None:
            return True
        ctx = self.ctx
        step, epoch = self._position
        epochs_per_step = int(isinstance(self.schedule, EpochSchedule))
        moments = [Moment((step + ahead, epoch + ahead * epochs_per_step)) for ahead in range(LOOKAHEAD)]

        trial = ScheduleTrial(
            ctx.task, self.optimizer, self.schedule, self._start, ctx.total_steps, keeps_attributes=True
        )
        with trial.new_scheduler() as scheduler:
            # A global variable keeps its value here, but not in a new process.
            if rates_in(self.optimizer.param_groups) != self._first_rates:
                return False
            trial.load(scheduler, self._before)
            course = trial.follow(scheduler, moments)
        return course.rates[:1] == [rates_in(self._after)] and trial.is_restored(course)
