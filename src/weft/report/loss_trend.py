"""Detection of collapsed training, in which the loss stays finite but loses its progress."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import pairwise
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
MIN_GAIN = 0.5  # of a validation metric between two evaluations, relative to its value; more evaluations need less
MIN_START = 0.1  # a loss starts at zero if one of its first values is below this fraction of the largest
MIN_DROP = 0.15  # the relative drop of a validation metric that shows a collapse
EXPLODED = 10.0  # a penalty that rises by design starts near zero, so only its size tells it from an explosion
MAX_LOSS = 1e300  # larger losses are clamped, so that sums stay finite
REMEDY = "Lower the learning rate or the momentum, or clip the gradients."


class Window(NamedTuple):
    """The losses of consecutive steps, up to ``step``."""

    step: int
    mean: float
    ceiling: float


class LossTrend(msgspec.Struct):
    """A constant-size summary of the training loss, which is stored in "totals" events.

    The loss has risen if the latest ``WINDOW`` losses all exceed every loss of the best earlier window, and their mean
    has lost most of the progress. The first condition rules out noise and spikes, whatever their distribution.

    Some losses rise by design, as in reinforcement learning. A rise is therefore a collapse only if the loss had fallen
    before, if it has exploded, or if the validation shows one. It is never one while the task's main validation metric
    improves.

    Attributes:
        scores: The values of ``metric`` by step, with the sign that makes higher ones better. The first one is the
            last that precedes the end of ``best``, if there is one.
        starts_at_zero: Whether the loss looks like a penalty. Its validation loss then says nothing about quality.
        validation_loss: The loss of the latest evaluation, if it has one.
    """

    first: Window | None = None
    best: Window | None = None  # the one with the lowest ceiling
    recent: list[tuple[int, float]] = []
    metric: str = ""
    scores: list[tuple[int, float]] = []
    has_validation_loss: bool = True
    starts_at_zero: bool = False
    validation_loss: float | None = None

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
            self.starts_at_zero = min(losses) <= MIN_START * abs(ceiling)
        elif self.best is not None and len(losses) == WINDOW and ceiling < self.best.ceiling:
            self.best = Window(step, fmean(losses), ceiling)
            self._trim_scores()

    def add_evaluation(self, step: int, metrics: Mapping[str, float], goals: Mapping[str, str]) -> None:
        """Record the first metric that has a direction in ``goals``."""
        metric = next(filter(goals.get, goals), "")
        value = metrics.get(metric, math.nan)
        if metric != self.metric:
            self.scores.clear()
        self.metric = metric
        self.has_validation_loss = "loss" in goals
        loss = metrics.get("loss", math.nan)
        self.validation_loss = None if math.isnan(loss) else min(max(loss, -MAX_LOSS), MAX_LOSS)
        score = value if goals.get(metric) == "max" else -value
        if not math.isfinite(score):  # JSON could not store it
            score = -MAX_LOSS
        discard_after(self.scores, step - 1)  # a resume may repeat an evaluation
        self.scores.append((step, score))
        self._trim_scores()

    def _trim_scores(self) -> None:
        while self.best is not None and self.has_metric_trend and self.scores[1][0] <= self.best.step:
            del self.scores[0]
        if len(self.scores) > WINDOW:  # keep the first score and the highest one
            self.scores.remove(min(self.scores[1:3], key=lambda entry: entry[1]))

    @property
    def has_metric_trend(self) -> bool:
        return len(self.scores) > 1

    @property
    def has_metric_only_risen(self) -> bool:
        return all(before < after for (_, before), (_, after) in pairwise(self.scores))

    @property
    def is_metric_improving(self) -> bool:
        """Whether the metric has gained clearly more since the lowest loss than it falls below its earlier highs."""
        scores = [score for _, score in self.scores if score > -MAX_LOSS]
        if len(scores) < 2 or self.scores[-1][1] <= -MAX_LOSS:
            return False
        setbacks = [max(scores[: end + 1]) - score for end, score in enumerate(scores)]
        noise = 2 * max(fmean(setbacks), setbacks[-1])
        if self.has_validation_loss:  # the loss then measures quality, and a few lucky scores must not overrule it
            noise = max(noise, MIN_GAIN * abs(scores[0]) / (len(scores) - 1))
        return scores[-1] - scores[0] > noise

    @property
    def worsened_metric(self) -> str:
        """The validation metric that shows a collapse, or ""."""
        scores = [score for _, score in self.scores]
        has_dropped = self.has_metric_trend and max(scores) - scores[-1] > MIN_DROP * abs(max(scores))
        if has_dropped and not (self.metric == "loss" and self.starts_at_zero):
            return self.metric

        # One evaluation can only be compared with the first steps, and only if the task names no metric of its own.
        if self.first is None or self.validation_loss is None or self.starts_at_zero:
            return ""
        return "loss" if self.metric in ("loss", "accuracy") and self.validation_loss > self.first.ceiling else ""

    def rewind(self, step: int) -> None:
        discard_after(self.recent, step)
        discard_after(self.scores, step)
        self.validation_loss = None
        if self.first is not None and self.first.step > step:
            self.first = self.best = None
        if self.best is not None and self.best.step - WINDOW > step:
            self.best = self.first

    @property
    def has_fallen(self) -> bool:
        """Whether the loss has once been lower than at first, by more than its noise."""
        if self.first is None or self.best is None:
            return False
        return self.first.mean - self.best.mean > self.best.ceiling - self.best.mean

    @property
    def rise(self) -> str:
        """A sentence about the rise of the loss, or "" if it is not clearly above its best values now."""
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
            f"at step {self.recent[-1][0]:,}."
        )

    @property
    def collapse(self) -> str:
        """A description of the collapse, or "" if training is not collapsed now."""
        rise = self.rise
        if not rise or self.is_metric_improving:
            return ""
        has_exploded = fmean(value for _, value in self.recent) > EXPLODED
        if self.has_fallen or has_exploded:
            can_decide = self.has_validation_loss or self.has_metric_trend
            hint = "" if can_decide else " If this loss rises by design, set --eval-every, so that the metric decides."
            return f"{rise} {REMEDY}{hint}"
        if metric := self.worsened_metric:
            return f"{rise.removesuffix('.')}, and the validation {metric} got worse too. {REMEDY}"
        return ""
