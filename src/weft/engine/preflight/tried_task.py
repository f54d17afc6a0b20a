"""The objects that the preflight passes to its probes, and to a pattern's own checks (``Pattern.preflight``)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from weft.config import Config
from weft.data.partition import Indices
from weft.task import Task


class TriedTask(NamedTuple):
    """A task with its model, optimizer and scheduler, as they are after the preflight's trial step."""

    task: Task
    config: Config
    model: nn.Module
    optimizer: torch.optim.Optimizer
    schedule: LRScheduler | None
    batch: Callable[[int], Any]  # builds a training batch of the given size
    load: Callable[[Indices], Any]  # builds the training batch with the given indices
    held_out: list[Any]  # a small batch of each validation set
    beside: int  # the number of other workers that will compute on this host at the same time
    has_sparse_gradients: bool
    writes: str  # describes a write to a parameter by the task, or is empty
    microbatch: int  # the batch size for measurements, which are then scaled to a local batch


class EvaluationFindings(NamedTuple):
    """The findings from a task's first evaluation."""

    shapes: dict[str, tuple[int, ...]]  # the shape of each sum, by name
    with_gradients: bool  # the task computes gradients during evaluation
    writes: str  # describes a write to a parameter, or is empty
    goals: dict[str, str]  # the direction in which each metric improves (see ``goals_of``)
    changed_attributes: list[str]  # the task's attributes that the evaluation changes
    has_state: bool  # it changes attributes of the task or of the model
    batches: list[Any]  # a small one from each validation set
    warning: str  # about an error at the last step's progress, or empty
