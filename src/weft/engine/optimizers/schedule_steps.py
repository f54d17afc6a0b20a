"""Steps a new scheduler without training, while the task sees the progress that belongs to each step."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from weft.config import Sampling
from weft.engine.context import Context
from weft.engine.optimizers.epoch_schedule import EpochSchedule, scheduler_of
from weft.engine.optimizers.optimizer_state import options_of
from weft.task_support.progress import current_position, progress_at, set_position

ROUNDS = Sampling(batch=1, epoch_steps=[1])  # each round of a federated run counts as an epoch


def position_of(index: int, sampling: Sampling, is_per_epoch: bool) -> tuple[int, int]:
    """Return the planned number of completed updates and epochs when a scheduler steps for the ``index``-th time."""
    if is_per_epoch:
        return round(sampling.steps_in(index)) if sampling.epoch_steps else index, index
    return index, int(sampling.epochs_in(index) or 0)


def fast_forward(ctx: Context, optimizer: Optimizer, schedule: Any, count: int) -> set[str]:
    """Step a new scheduler ``count`` times, and return the names of the hyperparameters that it has set.

    The task's progress must be that of the last of these updates. For an EpochSchedule, ``count`` counts epochs.
    """
    task = ctx.task
    has_rounds = ctx.pattern.workload.has_rounds
    sampling = ROUNDS if has_rounds else ctx.config.epoch_lengths(ctx.facts.data.train_examples)
    is_per_epoch = isinstance(schedule, EpochSchedule)
    scheduler = scheduler_of(schedule)
    now = current_position(task)

    before = options_of(optimizer)
    optimizer._opt_called = True  # type: ignore[attr-defined]  # or the scheduler would warn about that
    with progress_at(task):
        for index in range(1, count + 1):
            is_now = index == count and not is_per_epoch  # the epochs of a stream cannot be planned
            set_position(task, *(now if is_now else position_of(index, sampling, is_per_epoch)))
            scheduler.step()
    if is_per_epoch:
        schedule.epoch = count
    return {key for old, new in zip(before, options_of(optimizer)) for key in new if new[key] is not old.get(key)}
