"""Loads a worker's task and data while the checks before training still run. See clusters/children.py."""

from __future__ import annotations

from typing import NamedTuple

import torch

from weft.config import Config
from weft.engine.task_setup import begin_setup, call_data, intercept_data
from weft.task import Task


class EarlyTask(NamedTuple):
    """A task whose next call of ``data`` returns at once, and what that result depends on."""

    task: Task
    config: Config
    device: torch.device

    @classmethod
    def load(cls, task: Task, config: Config, device: torch.device) -> EarlyTask:
        begin_setup(task, device)
        loaded = call_data(task, config.seed)
        intercept_data(task, lambda _: loaded)
        return cls(task, config, device)

    def suits(self, config: Config, device: torch.device) -> bool:
        """Return False if the plan has changed something that the task has already used."""
        names = ("task", "pinned_options", "seed", "threads")
        return device == self.device and all(getattr(config, name) == getattr(self.config, name) for name in names)
