"""The conclusions of a comparison's reports: the gain over plain all-reduce, and whether distributing pays off."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from weft.tools.comparison.advice import (
    SINGLE_RUN_NOISE,
    contender,
    contradiction,
    is_tied,
    ratio,
    speedup_over,
    throughput,
)
from weft.tools.comparison.entries import BASELINE
from weft.tools.comparison.goal import is_meaningless
from weft.tools.comparison.noise import metric_noise
from weft.tools.comparison.results import Comparison, Row

PLAIN = "allreduce"


class Lead(NamedTuple):
    speedup: float  # infinite if the other row has missed the goal
    is_clear: bool  # whether it exceeds the noise


def headlines(found: Comparison) -> list[str]:
    """Return a sentence about the best pattern, and one that compares it with the baseline if there is one."""
    return [text for text in (_best_pattern(found), _payoff(found)) if text]


def labeled_advice(found: Comparison) -> str:
    """Return the stored recommendation, with labels in place of the entries."""
    names = found.labels
    names[BASELINE.capitalize()] = names[BASELINE]
    names[BASELINE] = names[BASELINE].lower()
    if found.goal:
        names[found.goal.metric] = found.goal.metric  # it may contain a pattern's name
    choices = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(rf"(?<!\w)({choices})(?!\w)", lambda match: names[match[0]], found.advice.text)


def _lead_over(found: Comparison, other: Row) -> Lead:
    """Compare the winner with ``other``, by the time to the goal or, without a goal, by throughput."""
    winner = found[found.advice.winner]
    goal = found.goal
    if goal is None:
        speedup = ratio(throughput(winner), throughput(other))
        return Lead(speedup, speedup > 1 + SINGLE_RUN_NOISE)
    margin = metric_noise(found.all_rows if other is found.baseline else found.rows, goal)
    first = contender(winner, goal, margin)
    second = contender(other, goal, margin)
    if not math.isfinite(second.seconds.high):
        return Lead(math.inf, not other.stopped)
    speedup = speedup_over(first, second)
    is_doubtful = is_tied(first, second) or contradiction(winner, other, goal)
    if other is found.baseline and speedup <= 1 + max(first.noise, second.noise):  # as in ``against_baseline``
        is_doubtful = True
    return Lead(speedup, not is_doubtful)


def _best_pattern(found: Comparison) -> str:
    advice = found.advice
    goal = found.goal
    measured = [row.entry for row in found if row.trials]
    if not advice.winner:
        if goal is None or not measured:
            return ""
        if is_meaningless(found.rows, goal):
            return f"No pattern improves {goal.metric}."
        return f"No pattern reaches {goal}."

    names = found.labels | {PLAIN: "plain all-reduce"}
    winner = "Plain all-reduce" if advice.winner == PLAIN else names[advice.winner]
    if len(measured) == 1:
        return f"{winner} reaches {goal}." if goal else ""
    tie = f"ties with {names[advice.runner_up]}" if advice.is_close else ""
    if PLAIN in measured and advice.winner != PLAIN and not (tie and advice.runner_up == PLAIN):
        gain = _gain_over_plain(_lead_over(found, found[PLAIN]))
        return f"{winner} {gain}. It {tie}." if tie else f"{winner} {gain}."
    return f"{winner} {tie or 'is the fastest pattern'}."


def _gain_over_plain(lead: Lead) -> str:
    if math.isinf(lead.speedup):
        outcome = "misses it" if lead.is_clear else "was stopped early"
        return f"reaches the goal, while plain all-reduce {outcome}"
    if lead.is_clear:
        return f"is {lead.speedup:.2f}x as fast as plain all-reduce"
    return "is not clearly faster than plain all-reduce"


def _payoff(found: Comparison) -> str:
    advice = found.advice
    if found.baseline is None or not found.baseline.trials or not advice.leaders:
        return ""
    noun = found.worker_noun
    plural = "machines" if noun == "machine" else "processes"
    subject = f"A second {noun}" if found.workers == 2 else f"Using {found.workers} {plural}"
    if not advice.winner:
        return f"{subject} does not pay off."

    lead = _lead_over(found, found.baseline)
    if advice.use_one_process:
        return f"{subject} does not {'clearly ' if lead.speedup > 1 else ''}pay off."
    if math.isinf(lead.speedup):
        outcome = "misses the goal" if lead.is_clear else "was stopped before it reached the goal"
        return f"One {noun} {outcome}."
    if lead.is_clear:
        return f"{subject} pays off: training is {lead.speedup:.2f}x as fast as with one."
    return f"{subject} may pay off, but its speedup of {lead.speedup:.2f}x is within the noise."
