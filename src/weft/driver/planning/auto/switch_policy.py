"""Decides whether a run with ``--pattern auto`` switches. ``decide`` is a pure function of its measured steps."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from weft.engine.machines import EQUAL_SPEEDS, equalized

WINDOW = 8  # the samples in which a difference must show, except for one
MIN_GAIN = 1.1  # the factor by which a switch must shorten a step
LAYOUT_MARGIN = 1.15  # the factor by which another layout must beat new batch sizes or stages
PAYBACK = 3  # the time that a switch must save, as a multiple of its cost
MAX_LAYOUT_CHANGES = 2  # per launch


class Sample(NamedTuple):
    """The means over one step, or over several short ones. Loading, validations and saves are excluded.

    Attributes:
        compute_s: The part of ``step_s`` for which the busiest worker computed.
        speeds: The speed of each worker.
    """

    step_s: float
    compute_s: float
    speeds: Sequence[float]
    steps: float = 1.0


class Option(NamedTuple):
    """A switch that the run could make.

    Attributes:
        name: That of the new layout, batch sizes or stages.
        step_s: The predicted time of a step after it.
        cost_s: The time for which training would pause.
    """

    name: str
    kind: Literal["batches", "stages", "layout"]
    step_s: float
    cost_s: float


class Prospects(NamedTuple):
    """The predicted step time without a switch, and the options."""

    step_s: float
    options: Sequence[Option]


class Outlook(NamedTuple):
    """The state of the run.

    Attributes:
        step_s: The step time that was predicted for its plan.
        speeds: Those for which it was planned.
        failed: The names of the options that must not be tried again.
    """

    step_s: float
    speeds: Sequence[float]
    steps_left: int
    layout_changes: int = 0
    failed: Collection[str] = ()


class Proposal(NamedTuple):
    """The options that are worth a switch, the best first, and the typical recent sample that they rest on."""

    pace: Sample
    options: Sequence[Option]


def decide(samples: Sequence[Sample], outlook: Outlook, predict: Callable[[Sample], Prospects]) -> Proposal | None:
    """Return the switches that pay, or None if the run continues as it is.

    Args:
        samples: Those since the plan was made, the newest last.
        predict: Plans again for the speeds and the step time of a sample.
    """
    recent = samples[-WINDOW:]
    if len(recent) < WINDOW or not has_lasting_difference(recent, outlook):
        return None
    pace = typical(recent)
    prospects = predict(pace)
    step_s = min(pace.step_s, prospects.step_s)

    def is_allowed(option: Option) -> bool:
        is_too_many = option.kind == "layout" and outlook.layout_changes >= MAX_LAYOUT_CHANGES
        return not is_too_many and option.name not in outlook.failed

    def pays(option: Option) -> bool:
        saved_s = (step_s - option.step_s) * outlook.steps_left
        return MIN_GAIN * option.step_s <= step_s and saved_s >= PAYBACK * option.cost_s

    options = sorted(filter(pays, filter(is_allowed, prospects.options)), key=preference)

    # A disturbance may end at any time. Waiting until it has cost as much as a switch at most doubles the loss.
    if not options or time_lost(samples, options[0].step_s) < options[0].cost_s:
        return None
    return Proposal(pace, options)


def preference(option: Option) -> float:
    return option.step_s * (LAYOUT_MARGIN if option.kind == "layout" else 1.0)


def has_lasting_difference(recent: Sequence[Sample], outlook: Outlook) -> bool:
    """Return True if the steps, or one worker relative to the others, keep differing from the plan in one direction."""
    rows = []
    for sample in recent:
        ratios = [speed / planned for speed, planned in zip(sample.speeds, outlook.speeds, strict=True)]
        usual = statistics.median_high(ratios)
        rows.append([sample.step_s / outlook.step_s, *(ratio / usual for ratio in ratios)])
    return any(
        is_lasting(ratio > EQUAL_SPEEDS for ratio in column) or is_lasting(ratio < 1 / EQUAL_SPEEDS for ratio in column)
        for column in zip(*rows, strict=True)
    )


def is_lasting(is_shown: Iterable[bool]) -> bool:
    return sum(is_shown) >= WINDOW - 1


def has_turned_out_slower(samples: Sequence[Sample], step_s_before: float) -> bool:
    return is_lasting(sample.step_s > step_s_before for sample in samples[-WINDOW:])


def typical(samples: Sequence[Sample]) -> Sample:
    speeds = zip(*(sample.speeds for sample in samples), strict=True)
    return Sample(
        step_s=statistics.median(sample.step_s for sample in samples),
        compute_s=statistics.median(sample.compute_s for sample in samples),
        speeds=equalized([statistics.median(each) for each in speeds]),
    )


def time_lost(samples: Sequence[Sample], possible_s: float) -> float:
    """Return the most time that an earlier switch to steps of ``possible_s`` would have saved until now."""
    return max(itertools.accumulate((sample.step_s - possible_s) * sample.steps for sample in reversed(samples)))
