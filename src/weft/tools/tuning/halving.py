"""Decides which trials continue, using successive halving (Jamieson & Talwalkar 2016, arXiv 1502.07943).

Trials are compared in groups of eight, called brackets, in the order they were proposed. Each trial pauses at 20% of
its steps. The better half of a bracket continues to 40%, and the better half of those runs to the end. With a single
goal, this takes 45% of the steps of eight full runs. While a bracket waits for its slowest trial, free cores start on
the next bracket.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

from weft.tools.tuning.goals import Objective, best_of
from weft.tools.tuning.results import Trial

PAUSES = (0.2, 0.4)  # fractions of a run
BRACKET = 8
# A trial that could not pause on time counts against another only if it trained at most this many times as long.
HEAD_START = 1.1
FINALISTS = 3  # the number of trials that are repeated with other seeds


def next_pause(trial: Trial) -> float | None:
    """Return the fraction of its steps at which ``trial`` should pause next, or None if it should run to the end."""
    return PAUSES[len(trial.results)] if len(trial.results) < len(PAUSES) and trial.repeat_of is None else None


def bracket_of(trial: Trial, searched: Sequence[Trial]) -> Sequence[Trial]:
    first = searched.index(trial) // BRACKET * BRACKET
    return searched[first : first + BRACKET]


def decide(
    trial: Trial, searched: Sequence[Trial], total: int, goals: Sequence[Objective]
) -> Literal["run", "wait", "prune"]:
    """Decide whether ``trial`` should run now, wait for the rest of its bracket, or be pruned.

    Args:
        trial: A new or paused trial.
        searched: The trials proposed so far, in order.
        total: The number of trials that the search will propose in all.
        goals: The goals by which trials are ranked.
    """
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


def missing_repeats(trials: Sequence[Trial], goals: Sequence[Objective], seeds: int) -> list[tuple[int, int]]:
    """Return the runs that are still needed to train each of the best trials with ``seeds`` different seeds.

    Each item is a pair of the number of the trial to repeat and the offset to add to the study's seed. The list is
    empty while any trial of the search is still waiting or running.
    """
    searched = [trial for trial in trials if trial.repeat_of is None]
    if not all(trial.ended for trial in searched):
        return []
    finalists = best_of({t.number: t.metrics for t in searched if t.state == "finished"}, goals, FINALISTS)
    there = {(trial.repeat_of, trial.repeat) for trial in trials}
    return [(number, k) for k in range(1, seeds) for number in finalists if (number, k) not in there]
