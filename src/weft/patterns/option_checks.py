"""Validation and advice for options that several patterns share."""

from __future__ import annotations

import math

from weft.codecs.spec import NONE
from weft.errors import ConfigError, Incompatible


def check_clip_norm(value: float | None) -> None:
    if value is not None and not (value > 0 and math.isfinite(value)):
        raise ConfigError(f"clip_norm={value} is not possible: give a positive number, or none.")


def check_accumulate(accumulate: int, batch: int, shares: int) -> None:
    """Raise ConfigError if a local batch has fewer examples than micro-batches."""
    if accumulate > (share := batch // shares):
        raise ConfigError(
            f"accumulate={accumulate} cannot cut a worker's share of {share} examples (batch {batch} in {shares} shares): "
            f"use a larger --batch or accumulate of at most {share}."
        )


WRITE_IN_PLACE = (
    "write to it in place (p.copy_(...) or p.add_(...), under torch.no_grad()), or use --pattern allreduce."
)
OTHER_WRITES = "If it initialises a layer, run a batch through that in model(); what does not depend on the examples also works under --pattern allreduce."
SET_BY_STEPS = "set it by steps in schedule(self, optimizer, total_steps), or use --pattern allreduce."


def check_autocast(autocast: str, dtype: str) -> None:
    if autocast == "bf16" and dtype == "float64":
        raise Incompatible("autocast=bf16 would undo --dtype float64: leave one of them out.")


def differs_by(compress: str) -> str:
    """Explain why ``compress`` makes gradients differ from those of a single process, or return "" if it does not."""
    if compress == NONE:
        return ""
    return f"compress={compress} changes what a step is given: check without it, all else is the same"
