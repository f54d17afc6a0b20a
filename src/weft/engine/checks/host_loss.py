"""The rounding noise of a task's loss, for which the comparison of hosts allows."""

from __future__ import annotations

import copy
import math
from typing import Any

from torch import nn

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.model.rounding import rounding_allowance
from weft.engine.side_effects import undoing_side_effects
from weft.engine.tolerances import base_tolerance
from weft.task import Task

MAX_ROUNDING = base_tolerance("other layout", "bfloat16")


def loss_rounding(task: Task, model: nn.Module, batch: Any) -> float:
    """Return the relative change of the loss that rounding can explain, or the upper bound if it cannot be measured."""

    def loss() -> float:
        with undoing_side_effects(task, model):
            return float(trial_pass(task, model, copy.deepcopy(batch), undo=False).detach())

    try:
        first = loss()
        rounding = rounding_allowance(lambda: loss() - first) / abs(first)
    except Exception:  # the task's kernels need not work in a dispatch mode
        return MAX_ROUNDING
    return min(rounding, MAX_ROUNDING) if math.isfinite(rounding) else MAX_ROUNDING
