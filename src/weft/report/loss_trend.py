"""Detection of collapsed training, in which the loss stays finite but loses its progress."""

from __future__ import annotations

import math
from statistics import fmean
from typing import NamedTuple

import msgspec

from weft.report.formatting import format_metric
from weft.report.run_state import discard_after

FIRST_STEPS = 5
WINDOW = 20
LOST_PROGRESS = 0.5  # the fraction of its decrease that the loss must have lost again
MIN_RISE = 0.5  # relative to the best loss; it applies if the progress was within the noise
FIRST_MARGIN = 2.0  # the first few losses underestimate the noise, so later ones must exceed them by far
MAX_LOSS = 1e300  # larger losses are clamped, so that sums stay finite


class Window(NamedTuple):
    """The losses of consecutive steps, up to ``step``."""

    step: int
    mean: float
    ceiling: float


class LossTrend(msgspec.Struct):
    """A constant-size summary of the training loss, which is stored in "totals" events.

    Training has collapsed if the latest ``WINDOW`` losses all exceed every loss of the best earlier window, and their
    mean has lost most of the progress. The first condition rules out noise and spikes, whatever their distribution.
    """

    first: Window | None = None
    best: Window | None = None  # the one with the lowest ceiling
    recent: list[tuple[int, float]] = []

    def add(self, step: int, loss: float) -> None:
        if not math.isfinite(loss):  # workers handle such steps
            return
        loss = min(max(loss, -MAX_LOSS), MAX_LOSS)
        self.recent.append((step, loss))
        del self.recent[:-WINDOW]
        losses = [value for _, value in self.recent]
        ceiling = max(losses)
        if self.first is None and len(losses) == FIRST_STEPS:
            self.first = Window(step, fmean(losses), ceiling + FIRST_MARGIN * abs(ceiling))
            self.best = self.first
        elif self.best is not None and len(losses) == WINDOW and ceiling < self.best.ceiling:
            self.best = Window(step, fmean(losses), ceiling)

    def rewind(self, step: int) -> None:
        discard_after(self.recent, step)
        if self.first is not None and self.first.step > step:
            self.first = self.best = None
        if self.best is not None and self.best.step - WINDOW > step:
            self.best = self.first

    @property
    def collapse(self) -> str:
        """A description of the collapse, or "" if training is not collapsed now."""
        best = self.best
        if self.first is None or best is None or len(self.recent) < WINDOW:
            return ""
        losses = [value for _, value in self.recent]
        if min(losses) <= best.ceiling:
            return ""
        mean = fmean(losses)
        progress = self.first.mean - best.mean
        has_learned = progress > 2 * (best.ceiling - best.mean)
        min_rise = LOST_PROGRESS * progress if has_learned else MIN_RISE * abs(best.mean)
        if mean - best.mean < min_rise:
            return ""
        return (
            f"The training loss rose from {format_metric(best.mean)} at step {best.step:,} to {format_metric(mean)} "
            f"at step {self.recent[-1][0]:,}. Lower the learning rate or the momentum, or clip the gradients."
        )
