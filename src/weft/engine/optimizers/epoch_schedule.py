"""Support for ``PerEpoch``, whose scheduler is stepped after each epoch and not after every update."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from weft.errors import CheckpointError
from weft.task import PerEpoch, Task
from weft.task_support.progress import length_attributes, read_fields


class EpochSchedule:
    """A wrapper that can be stepped after every update, and steps its scheduler once for each completed epoch.

    Args:
        completed_epochs: Returns their current number. If it is None, each update is a round that counts as an epoch.
    """

    def __init__(self, scheduler: LRScheduler, completed_epochs: Callable[[], int] | None) -> None:
        self.scheduler = scheduler
        self.completed_epochs = completed_epochs
        self.epoch = 0
        self.step_scheduler: Callable[[], None] = scheduler.step  # a watcher may replace this

    def step(self) -> None:
        self.advance_to(self.completed_epochs() if self.completed_epochs else self.epoch + 1)

    def advance_to(self, epoch: int) -> None:
        while self.epoch < epoch:
            # After a resume, this may precede the first update, about which torch would warn.
            self.scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]
            self.step_scheduler()
            self.epoch += 1

    def state_dict(self) -> dict[str, Any]:
        return {"per_epoch": self.scheduler.state_dict(), "epoch": self.epoch}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "per_epoch" not in state:
            raise CheckpointError(
                "The task returns weft.PerEpoch, but the checkpoint's schedule does not count epochs. Resume with the "
                "task that saved the checkpoint."
            )
        self.scheduler.load_state_dict(state["per_epoch"])
        self.epoch = state["epoch"]


def enter_epoch(schedule: Any, epoch: int) -> None:
    """Set the rate for a batch of ``epoch``. A stream may reveal only with this batch that the last epoch has ended."""
    if isinstance(schedule, EpochSchedule):
        schedule.advance_to(epoch)


def declared_schedule(task: Task, optimizer: Optimizer, total_steps: int) -> LRScheduler | PerEpoch | None:
    """Call ``task.schedule``. Reading ``total_epochs`` there does not make the loss depend on the progress."""
    was_read = "total_epochs" in read_fields(task)
    before = dict(vars(task))
    schedule = task.schedule(optimizer, total_steps)
    if not was_read:
        read_fields(task).discard("total_epochs")

    rebuilt = set(map(id, [optimizer, schedule, *schedulers_in(schedule)]))
    for name, value in list(vars(task).items()):
        if value is not before.get(name) and id(value) not in rebuilt:
            length_attributes(task).add(name)
    return schedule


def scheduler_of(schedule: Any) -> Any:
    """Return the scheduler inside a schedule that counts epochs, and any other schedule as it is."""
    return schedule.scheduler if isinstance(schedule, PerEpoch | EpochSchedule) else schedule


def schedulers_in(schedule: Any) -> list[Any]:
    """Return the scheduler of ``schedule``, and those that it chains."""
    schedulers = [scheduler_of(schedule)]
    for scheduler in schedulers:
        schedulers += getattr(scheduler, "_schedulers", ())
    return schedulers
