"""Successive halving (Jamieson & Talwalkar 2016, arXiv 1502.07943): which paused trials go on. Pure.

Trials are compared in brackets of eight, in the order in which they were proposed. All pause after a fifth of their steps; the better half goes on to two fifths,
and the better half of these to the end. That takes 45 % of the steps of eight whole runs. While a bracket waits for its last trial the next one begins, so no
core idles, and who goes on does not depend on who was first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

from weft.tuning.goals import Goal, best_of
from weft.tuning.results import Trial

PAUSES = (0.2, 0.4)  # parts of a run
BRACKET = 8
HEAD_START = (
    1.1  # times as long at most may another have trained, which could not pause sooner, to count against a trial
)
FINALISTS = 3  # that are repeated with other seeds


def next_pause(trial: Trial) -> float | None:
    """None: it trains to its end."""
    return PAUSES[len(trial.results)] if len(trial.results) < len(PAUSES) and trial.repeat_of is None else None


def bracket_of(trial: Trial, searched: Sequence[Trial]) -> Sequence[Trial]:
    first = searched.index(trial) // BRACKET * BRACKET
    return searched[first : first + BRACKET]


def decide(
    trial: Trial, searched: Sequence[Trial], total: int, goals: Sequence[Goal]
) -> Literal["run", "wait", "prune"]:
    """For a trial that has paused or not yet begun. ``searched``: all that were proposed so far, of ``total``."""
    if not (pauses := len(trial.results)):
        return "run"
    bracket = bracket_of(trial, searched)
    is_growing = len(bracket) < BRACKET and len(searched) < total
    if is_growing or any(len(t.results) < pauses and not t.ended for t in bracket):
        return "wait"
    results = {t.number: t.results[pauses - 1] for t in bracket if len(t.results) >= pauses and t.state != "failed"}
    there = {
        number: each.metrics for number, each in results.items() if each.part <= HEAD_START * trial.results[-1].part
    }
    return "run" if trial.number in best_of(there, goals, math.ceil(len(bracket) / 2**pauses)) else "prune"


def missing_repeats(trials: Sequence[Trial], goals: Sequence[Goal], seeds: int) -> list[tuple[int, int]]:
    """(finalist, repeat) of the runs with other seeds that do not exist yet; none before the search has ended."""
    searched = [trial for trial in trials if trial.repeat_of is None]
    if not all(trial.ended for trial in searched):
        return []
    finalists = best_of({t.number: t.metrics for t in searched if t.state == "finished"}, goals, FINALISTS)
    there = {(trial.repeat_of, trial.repeat) for trial in trials}
    return [(number, k) for k in range(1, seeds) for number in finalists if (number, k) not in there]
