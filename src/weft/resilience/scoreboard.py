"""Tracking of evaluations for --keep-best and --stop-early. This module does not import torch.

``Scores`` is plain data. Every checkpoint stores the scores as of its step, and servers and peers pass them on.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from weft.config import Config
from weft.errors import ConfigError
from weft.utils.name_lists import counted
from weft.utils.run_record import SCORING

KEEP_BEST = "--keep-best"
STOP_EARLY = "--stop-early"
SCORES = "scores"  # the key in a checkpoint's meta
FORMS = {
    KEEP_BEST: "Use a metric, such as accuracy or loss, optionally with its direction, such as rmse:min",
    STOP_EARLY: (
        "Use METRIC[:min|:max][:patience=N][:min_delta=X] with N of 1 or more and X of 0 or more, such as "
        "accuracy:patience=5"
    ),
}


class Best(msgspec.Struct, frozen=True):
    """The best evaluation so far, as judged by ``metric``.

    ``metrics`` holds all results of that evaluation. NaN and infinite values are stored as None.
    """

    metric: str
    direction: str
    step: int
    metrics: dict[str, float | None]


class Scores(msgspec.Struct, frozen=True):
    """The state of --keep-best and --stop-early after the evaluation at ``step``.

    Attributes:
        metrics: The metrics of that evaluation.
        best: The evaluation whose checkpoint --keep-best retains.
        to_beat: The last evaluation that --stop-early counted as an improvement.
        waited: The number of evaluations since ``to_beat``.
    """

    step: int = 0
    metrics: dict[str, float | None] = {}
    best: Best | None = None
    to_beat: Best | None = None
    waited: int = 0

    @classmethod
    def saved_in(cls, meta: Mapping[str, Any]) -> Scores:
        return msgspec.convert(meta.get(SCORES, {}), cls)

    def after_changes(self, changed: Collection[str]) -> Scores:
        """Return the scores that a run continues with, given the revisions since they were saved."""
        return Scores(self.step, self.metrics) if SCORING in changed else self


def none_to_nan(metrics: Mapping[str, float | None]) -> dict[str, float]:
    """Replace None with NaN. Scores store non-finite metrics as None, because JSON cannot represent them."""
    return {name: math.nan if value is None else value for name, value in metrics.items()}


@dataclass(frozen=True)
class Criterion:
    """A rule for comparing evaluations. ``direction`` is "min", "max", or "" for the task's declared goal."""

    metric: str
    direction: str = ""
    patience: int = 3
    min_delta: float = 0.0

    def improved(self, best: Best | None, step: int, metrics: dict[str, float | None]) -> Best | None:
        """Return a new ``Best`` if ``metrics`` improves on ``best`` by more than ``min_delta``, and None otherwise.

        A non-finite value never counts as an improvement.
        """
        if (value := metrics.get(self.metric)) is None:
            return None
        if best is not None and (old := best.metrics[self.metric]) is not None:
            if (value - old if self.direction == "max" else old - value) <= self.min_delta:
                return None
        return Best(self.metric, self.direction, step, metrics)


def matches_criterion(criterion: Criterion | None, best: Best | None) -> bool:
    """Return True if the saved result ``best`` can still be used with the ``criterion`` of a resumed run.

    The criterion must be set, and ``best`` must be None or have the same metric and direction.
    """
    return criterion is not None and (
        best is None or (best.metric, best.direction) == (criterion.metric, criterion.direction)
    )


def parse_criterion(flag: str, text: str) -> Criterion | None:
    """Parse the value of ``flag``. Return None for an empty string, and raise ConfigError for an invalid one."""
    if text == "":
        return None
    wrong = ConfigError(f"{flag} {text!r} is invalid. {FORMS[flag]}.")
    if not isinstance(text, str):
        raise wrong
    metric, *parts = (part.strip() for part in text.split(":"))
    kinds = {"patience": int, "min_delta": float} if flag == STOP_EARLY else {}
    options: dict[str, Any] = {}
    for part in parts:
        name, _, value = part.partition("=")
        try:
            options |= {"direction": part} if part in ("min", "max") else {name: kinds[name](value)}
        except (KeyError, ValueError):
            raise wrong from None
    criterion = Criterion(metric, **options)
    if not metric or len(options) < len(parts) or criterion.patience < 1 or not 0 <= criterion.min_delta < math.inf:
        raise wrong
    return criterion


def criteria_of(config: Config, goals: Mapping[str, str]) -> tuple[Criterion | None, Criterion | None]:
    """Return the criteria of --keep-best and --stop-early, with their directions filled in, or raise ConfigError.

    ``goals`` maps each of the run's metrics to the direction in which it improves.
    """
    keep = parse_criterion(KEEP_BEST, config.keep_best)
    stop = parse_criterion(STOP_EARLY, config.stop_early)
    explicit = {each.metric: each.direction for each in (keep, stop) if each and each.direction}

    def directed(flag: str, criterion: Criterion | None) -> Criterion | None:
        if criterion is None:
            return None
        if (metric := criterion.metric) not in goals:
            raise ConfigError(f"{flag}: the task does not measure {metric!r}. Choose from: {', '.join(goals)}.")
        if not (direction := criterion.direction or explicit.get(metric) or goals[metric]):
            raise ConfigError(
                f"{flag} needs to know whether higher or lower is better for {metric!r}. Use {metric}:max or "
                f"{metric}:min, or declare the direction in the task's metric_goals."
            )
        return replace(criterion, direction=direction)

    return directed(KEEP_BEST, keep), directed(STOP_EARLY, stop)


@dataclass
class Scoreboard:
    """Tracks a run's evaluation results, to select the best checkpoint and to decide when to stop early.

    ``every`` is the number of steps between evaluations, or 0 if no option or scheduler depends on their results.
    """

    keep: Criterion | None = None
    stop: Criterion | None = None
    every: int = 0
    total_steps: int = 0
    scores: Scores = field(default_factory=Scores)
    #: Whether this process is disconnected from those that save the run. Its evaluations are then ignored.
    is_cut_off: bool = False
    #: Whether the latest evaluation lacks some of the validation data, so that it cannot be compared with the others.
    is_partial: bool = False

    def restore(self, saved: Scores) -> None:
        """Restore the scores from a checkpoint, and discard those tracked for another metric or direction."""
        best = saved.best if matches_criterion(self.keep, saved.best) else None
        to_beat, waited = (saved.to_beat, saved.waited) if matches_criterion(self.stop, saved.to_beat) else (None, 0)
        self.scores = Scores(saved.step, saved.metrics, best, to_beat, waited)

    def counts(self, step: int) -> bool:
        """Return True if an evaluation at ``step`` should update the scores.

        Only the periodic evaluations and the final one count. An extra evaluation, such as at a pause, does not.
        """
        if not self.every or not step or self.is_cut_off:
            return False
        return step % self.every == 0 or step == self.total_steps

    def is_due(self, step: int) -> bool:
        """Return True if a process that starts at ``step`` must evaluate or stop before its first update."""
        return self.counts(step) and (self.scores.step < step or bool(self.stop_reason(self.scores)))

    def after(self, step: int, metrics: Mapping[str, float]) -> Scores:
        """Return new scores that include the evaluation at ``step``. Evaluating a step again changes nothing."""
        old = self.scores
        if step <= old.step:
            return old
        finite = {name: value if math.isfinite(value) else None for name, value in metrics.items()}
        if self.is_partial:
            return msgspec.structs.replace(old, step=step, metrics=finite)
        best = self.keep.improved(old.best, step, finite) if self.keep else None
        to_beat = self.stop.improved(old.to_beat, step, finite) if self.stop else None
        waited = old.waited + 1 if self.stop and not to_beat else 0
        return Scores(step, finite, best or old.best, to_beat or old.to_beat, waited)

    def reconsider(self, step: int) -> None:
        """Let the model of ``step`` compete with the best one, if other processes have already evaluated it."""
        scores = self.scores
        if self.keep and scores.step == step:
            best = self.keep.improved(scores.best, step, scores.metrics)
            self.scores = msgspec.structs.replace(scores, best=best or scores.best)

    def stop_reason(self, scores: Scores) -> str:
        """Return the reason to stop early with these ``scores``, or "" to continue."""
        if self.stop is None or scores.waited < self.stop.patience or scores.step >= self.total_steps:
            return ""
        metric = self.stop.metric
        times = counted(scores.waited, "evaluation")
        if scores.to_beat is None:
            return f"{metric} was not a finite number in {times}"
        by = f" by more than {self.stop.min_delta:g}" if self.stop.min_delta else ""
        return f"{metric} has not improved{by} in {times} since step {scores.to_beat.step}"
