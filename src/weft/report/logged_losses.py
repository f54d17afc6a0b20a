"""The losses of earlier steps, which survive a rollback so that their repeats can be compared with them."""

from __future__ import annotations

import math
from itertools import count

import msgspec

from weft.events import Event, losses_of

KEPT_STEPS = 100_000


class LoggedLosses(msgspec.Struct):
    """Losses by step.

    Attributes:
        of_batch: The losses of the global batches.
        of_leader: The leader's own losses, under a pattern whose workers do not know those of the others.
        is_disputed: A restart of these steps has had other losses.
    """

    of_batch: dict[int, float] = {}
    of_leader: dict[int, float] = {}
    is_disputed: bool = False

    def add(self, event: Event, lead: int) -> None:
        _extend(self.of_batch, dict(losses_of(event)))
        if event.kind == "ticks" and event.member == lead and "own_loss" in event.values:
            _extend(self.of_leader, dict(zip(count(event.values["first"]), event.values["own_loss"])))

    def after(self, step: int, steps: int) -> LoggedLosses:
        """Return the finite losses of the ``steps`` that follow ``step``."""
        window = range(step + 1, step + 1 + steps)
        of_batch, of_leader = (
            {each: loss for each, loss in losses.items() if each in window and math.isfinite(loss)}
            for losses in (self.of_batch, self.of_leader)
        )
        return LoggedLosses(of_batch, of_leader, self.is_disputed)


def _extend(kept: dict[int, float], losses: dict[int, float]) -> None:
    for step, loss in losses.items():
        kept[step] = math.nan if loss is None else loss
        kept.pop(step - KEPT_STEPS, None)
