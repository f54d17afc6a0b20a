"""What a run remembers of its evaluations: which was the best (--keep-best), and for how many none was better (--stop-early).

``Scores`` is plain data. It stands in every checkpoint as it was at that step, and servers and peers pass it on. No torch here.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from weft.config import Config
from weft.errors import ConfigError

KEEP_BEST, STOP_EARLY = "--keep-best", "--stop-early"
SCORES = "scores"  # their key in a checkpoint's meta
FORMS = {
    KEEP_BEST: "write a metric, such as accuracy or loss, or one with the direction that is better: rmse:min",
    STOP_EARLY: "write METRIC[:min|:max][:patience=N][:min_delta=X] with N of 1 or more and X of 0 or more, such as accuracy:patience=5",
}


class Best(msgspec.Struct, frozen=True):
    """The evaluation that is best by ``metric``. ``metrics``: all that it measured, None for what is not finite."""

    metric: str
    direction: str
    step: int
    metrics: dict[str, float | None]


class Scores(msgspec.Struct, frozen=True):
    """After the evaluation of ``step``, which gave ``metrics``. ``best``: whose checkpoint is kept. ``to_beat``: the last that was an improvement
    for --stop-early; ``waited``: evaluations since then."""

    step: int = 0
    metrics: dict[str, float | None] = {}
    best: Best | None = None
    to_beat: Best | None = None
    waited: int = 0

    @classmethod
    def saved_in(cls, meta: Mapping[str, Any]) -> Scores:
        return msgspec.convert(meta.get(SCORES, {}), cls)


def as_numbers(metrics: Mapping[str, float | None]) -> dict[str, float]:
    """JSON has no NaN."""
    return {name: math.nan if value is None else value for name, value in metrics.items()}


@dataclass(frozen=True)
class Criterion:
    """What counts as better. ``direction``: min or max; empty: as the task declares."""

    metric: str
    direction: str = ""
    patience: int = 3
    min_delta: float = 0.0

    def improved(self, best: Best | None, step: int, metrics: dict[str, float | None]) -> Best | None:
        """This evaluation, if it is better than ``best``. An equal one is not, nor one that is not finite."""
        if (value := metrics.get(self.metric)) is None:
            return None
        if best is not None and (old := best.metrics[self.metric]) is not None:
            if (value - old if self.direction == "max" else old - value) <= self.min_delta:
                return None
        return Best(self.metric, self.direction, step, metrics)


def chose(criterion: Criterion | None, best: Best | None) -> bool:
    """Whether ``criterion`` can go on from ``best``."""
    return criterion is not None and (
        best is None or (best.metric, best.direction) == (criterion.metric, criterion.direction)
    )


def parse_criterion(flag: str, text: str) -> Criterion | None:
    """None of an empty text. Raises ConfigError."""
    if text == "":
        return None
    wrong = ConfigError(f"{flag} {text!r} is not possible: {FORMS[flag]}.")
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
    found = Criterion(metric, **options)
    if not metric or len(options) < len(parts) or found.patience < 1 or not 0 <= found.min_delta < math.inf:
        raise wrong
    return found


def criteria_of(config: Config, goals: Mapping[str, str]) -> tuple[Criterion | None, Criterion | None]:
    """The criteria of --keep-best and --stop-early, with their directions. Raises ConfigError.

    ``goals`` maps each of the run's metrics to the direction in which it improves.
    """
    keep, stop = parse_criterion(KEEP_BEST, config.keep_best), parse_criterion(STOP_EARLY, config.stop_early)
    said = {each.metric: each.direction for each in (keep, stop) if each and each.direction}

    def directed(flag: str, criterion: Criterion | None) -> Criterion | None:
        if criterion is None:
            return None
        if (metric := criterion.metric) not in goals:
            raise ConfigError(f"{flag}: the task does not measure {metric!r}. Possible: {', '.join(goals)}.")
        if not (direction := criterion.direction or said.get(metric) or goals[metric]):
            raise ConfigError(
                f"{flag} {metric}: is more better, or less? Write {metric}:max or {metric}:min; a task says it once for all with "
                f"metric_goals = {{{metric!r}: 'max'}}."
            )
        return replace(criterion, direction=direction)

    return directed(KEEP_BEST, keep), directed(STOP_EARLY, stop)


@dataclass
class Scoreboard:
    """A process's scores, and the rules by which they change. ``every``: steps between evaluations that count; 0: nothing watches them."""

    keep: Criterion | None = None
    stop: Criterion | None = None
    every: int = 0
    total_steps: int = 0
    scores: Scores = field(default_factory=Scores)
    #: This process is cut off from those that save the run, so what it evaluates does not count.
    is_cut_off: bool = False

    def take_up(self, saved: Scores) -> None:
        """Go on from a checkpoint's scores. What was counted by another metric begins anew."""
        best = saved.best if chose(self.keep, saved.best) else None
        to_beat, waited = (saved.to_beat, saved.waited) if chose(self.stop, saved.to_beat) else (None, 0)
        self.scores = Scores(saved.step, saved.metrics, best, to_beat, waited)

    def counts(self, step: int) -> bool:
        """An evaluation at another step, as where a run pauses, changes nothing."""
        if not self.every or not step or self.is_cut_off:
            return False
        return step % self.every == 0 or step == self.total_steps

    def is_due(self, step: int) -> bool:
        """Whoever begins at ``step`` has to evaluate, or to end, before any update."""
        return self.counts(step) and (self.scores.step < step or bool(self.why_end(self.scores)))

    def after(self, step: int, metrics: Mapping[str, float]) -> Scores:
        """The scores with this evaluation. That of a step counts once, however often it is made."""
        old = self.scores
        if step <= old.step:
            return old
        finite = {name: value if math.isfinite(value) else None for name, value in metrics.items()}
        best = self.keep.improved(old.best, step, finite) if self.keep else None
        to_beat = self.stop.improved(old.to_beat, step, finite) if self.stop else None
        waited = old.waited + 1 if self.stop and not to_beat else 0
        return Scores(step, finite, best or old.best, to_beat or old.to_beat, waited)

    def why_end(self, scores: Scores) -> str:
        """Why the run ends early with these; empty: it does not."""
        if self.stop is None or scores.waited < self.stop.patience or scores.step >= self.total_steps:
            return ""
        metric, times = self.stop.metric, f"{scores.waited} evaluation{'s' * (scores.waited != 1)}"
        if scores.to_beat is None:
            return f"{metric} was not a finite number in {times}"
        by = f" by more than {self.stop.min_delta:g}" if self.stop.min_delta else ""
        return f"{metric} has not improved{by} in {times} since step {scores.to_beat.step}"
