"""Dynamic loss scaling for float16 (Micikevicius et al. 2018, arXiv 1710.03740).

The rule and its constants are those of ``torch.amp.GradScaler``. That class inspects the gradients after their
exchange, which is too late for a codec's error feedback, and waits for the GPU a second time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch

from weft.comm.link import Link
from weft.errors import TaskError

INITIAL_SCALE = 2.0**16
GROWTH_INTERVAL = 2000  # steps without an overflow
MIN_SCALE = 2.0**-14  # the smallest normal float16
LOSS_SCALE = "loss_scale"  # the name in checkpoints and among the logged values
LOW_SCALE = (
    "autocast=fp16 has skipped so many steps that the loss scale is below 1, so small gradients are lost. Look for "
    "batches with a non-finite loss, or use autocast=bf16 or autocast=none."
)


class LossScaler:
    """The factor on the loss that keeps float16 gradients from underflowing. All ranks of ``link`` share it."""

    def __init__(self, link: Link, enabled: bool) -> None:
        self.link = link
        self.enabled = enabled
        self.scale = INITIAL_SCALE if enabled else 1.0
        self.good_steps = 0
        self.has_overflow = False

    def agree(self, largest_gradient: float) -> None:
        """Find out whether this step has overflowed on any rank. All ranks must call this together."""
        overflow = torch.tensor([float(not math.isfinite(largest_gradient))], device="cpu")
        self.link.all_reduce([overflow], "max")
        self.has_overflow = bool(overflow)

    def update(self, step: int) -> None:
        """Set the scale for the step after ``step``."""
        if self.has_overflow:
            self.scale /= 2
            self.good_steps = 0
        elif self.good_steps + 1 >= GROWTH_INTERVAL:
            self.scale *= 2
            self.good_steps = 0
        else:
            self.good_steps += 1

        if self.scale < MIN_SCALE:
            raise TaskError(
                f"The gradients of step {step} are NaN or infinite even with a loss scale of {MIN_SCALE:.0e}. Either "
                "the forward pass exceeds the range of float16, or training has diverged. Use autocast=bf16 or "
                "autocast=none, or lower the learning rate."
            )

    def state(self) -> dict[str, Any]:
        """Return the entries for a checkpoint."""
        if not self.enabled:
            return {}
        return {LOSS_SCALE: {"scale": self.scale, "good_steps": self.good_steps}}

    def load(self, state: Mapping[str, Any]) -> None:
        if self.enabled and LOSS_SCALE in state:
            self.scale = state[LOSS_SCALE]["scale"]
            self.good_steps = state[LOSS_SCALE]["good_steps"]
