"""The task's loss as a module, for ``torch.func``."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from weft.task import Task

#: The tolerance for per-example gradients, relative to their largest magnitude. It also applies to losses.
TOLERANCE = {torch.float64: 1e-9, torch.float32: 1e-3}


class Loss(nn.Module):
    """The task's loss wrapped as a module, so that ``functional_call`` can substitute the parameters."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        super().__init__()
        self.task, self.model = task, model

    def forward(self, batch: Any) -> Tensor:
        return self.task.loss(self.model, batch)
