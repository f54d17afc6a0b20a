"""The temporary memory of an optimizer step."""

from __future__ import annotations

from typing import Any

import torch
from torch import optim

from weft.engine.facts import StepTemporaries
from weft.engine.optimizers.combined_optimizer import CombinedOptimizer
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE


def step_temporaries(optimizer: optim.Optimizer, device: torch.device) -> StepTemporaries:
    """Predict what a step of torch's optimizers allocates on ``device``.

    Their ``foreach`` version, the default on GPUs, computes each intermediate result for a whole parameter group at
    once. This cannot be measured, because the prediction is needed most where the step does not fit.
    """
    parts = optimizer.parts if isinstance(optimizer, CombinedOptimizer) else [optimizer]
    groups = [(part, group) for part in parts for group in part.param_groups]
    total = sum(_nbytes(group) for _, group in groups)
    largest = StepTemporaries()
    for part, group in groups:
        copies = _copies(part, group, device) * _nbytes(group) / max(1, total)
        if copies > largest.copies:
            can_fuse = isinstance(part, optim.Adam | optim.SGD)
            largest = StepTemporaries(copies, "fused=True" if can_fuse else "foreach=False")
    return largest


def _nbytes(group: dict[str, Any]) -> int:
    return sum(p.nbytes for p in group["params"] if p.requires_grad)


def _copies(optimizer: optim.Optimizer, group: dict[str, Any], device: torch.device) -> int:
    is_default = group.get("foreach") is None and group.get("fused") is None
    if not (isinstance(optimizer, ELEMENTWISE) and (group.get("foreach") or (is_default and device.type == "cuda"))):
        return 0
    has_denominator = not isinstance(optimizer, optim.SGD)
    decays_gradients = bool(group.get("weight_decay")) and not group.get("decoupled_weight_decay")
    return has_denominator + decays_gradients
