"""Support for ReduceLROnPlateau, which is stepped by a validation metric and not after every update."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from weft.engine.optimizers.epoch_schedule import EpochSchedule, declared_schedule
from weft.errors import CheckpointError
from weft.resilience.scoreboard import Scores
from weft.task import PerEpoch, Task


class MetricSchedule:
    """A wrapper that steps a ReduceLROnPlateau after each evaluation.

    An evaluation that is repeated while recovering from a failure does not step the scheduler again.
    """

    def __init__(self, schedule: ReduceLROnPlateau, metric: str) -> None:
        self.schedule = schedule
        self.metric = metric
        self.evaluated_at = 0

    def step(self) -> None:
        """Do nothing, because only evaluations advance this scheduler."""

    def state_dict(self) -> dict[str, Any]:
        rates = [group["lr"] for group in self.schedule.optimizer.param_groups]
        return {"schedule": self.schedule.state_dict(), "evaluated_at": self.evaluated_at, "rates": rates}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "evaluated_at" not in state:
            raise CheckpointError(
                f"The checkpoint's schedule is step-based, but the task's schedule monitors {self.metric}. Resume "
                "with the task that saved the checkpoint."
            )
        self.schedule.load_state_dict(state["schedule"])
        self.evaluated_at = state["evaluated_at"]
        for group, rate in zip(self.schedule.optimizer.param_groups, state["rates"], strict=True):
            group["lr"] = rate


def make_schedule(
    task: Task,
    optimizer: torch.optim.Optimizer,
    total_steps: int,
    metric: str,
    completed_epochs: Callable[[], int] | None = None,
) -> Any:
    """Create the task's scheduler, or return None if it has none.

    The caller can step the result after every update. A ReduceLROnPlateau is wrapped in a MetricSchedule, which ignores
    those calls and monitors ``metric`` instead. A ``PerEpoch`` becomes an EpochSchedule with ``completed_epochs``.
    """
    schedule = declared_schedule(task, optimizer, total_steps)
    if isinstance(schedule, PerEpoch):
        return EpochSchedule(schedule.scheduler, completed_epochs)
    return MetricSchedule(schedule, metric) if isinstance(schedule, ReduceLROnPlateau) else schedule


def step_on_scores(schedule: Any, scores: Scores) -> None:
    """Pass the latest evaluation to a scheduler that monitors a metric."""
    if isinstance(schedule, MetricSchedule) and scores.step > schedule.evaluated_at:
        value = scores.metrics.get(schedule.metric)
        schedule.schedule.step(math.nan if value is None else value)
        schedule.evaluated_at = scores.step
