"""Checks the options of a switch once the workers have stopped. Only another layout needs a preflight."""

from __future__ import annotations

from typing import NamedTuple

from weft.driver.planning.auto.layout_check import LayoutChecker
from weft.driver.planning.auto.prospects import Replanning, training_s
from weft.driver.planning.auto.switch_policy import MIN_GAIN, Option, Proposal, preference
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting.situation import Fit


class Target(NamedTuple):
    """The plan after a switch. ``fit`` is the change with which it fits in memory, if it needs one."""

    option: Option
    choices: Choices
    fit: Fit | None = None


def best_target(
    proposal: Proposal, replanning: Replanning, checker: LayoutChecker, why_same_layout: str
) -> tuple[Target | None, dict[str, Choices | str]]:
    """Check the proposed options until no other one could be better.

    Returns:
        The best one that qualifies, and the new entries for ``Choices.others``.
    """
    best: Target | None = None
    others: dict[str, Choices | str] = {}
    for option in proposal.options:
        if best is not None and preference(best.option) <= preference(option):
            break
        if option.kind != "layout":
            best = Target(option, replanning.same_layout[option.name])
            continue

        outcome = why_same_layout or check_layout(option, proposal.pace.step_s, replanning, checker)
        if isinstance(outcome, str):
            others[option.name] = outcome
            continue
        others[option.name] = outcome.choices
        if best is None or preference(outcome.option) < preference(best.option):
            best = outcome
    return best, others


def check_layout(option: Option, step_s_now: float, replanning: Replanning, checker: LayoutChecker) -> Target | str:
    """Return the layout with the step time that its own preflight predicts, or why it is dropped."""
    layout, config = replanning.layouts[option.name]
    choices, reason, fit, *_ = checker.check(layout, config, replanning.current)
    if choices is None or reason or choices.shortage:
        return reason or "Its memory may run out."
    step_s = training_s(choices)
    if MIN_GAIN * step_s > step_s_now:
        return "Its preflight has shown no gain."
    return Target(option._replace(step_s=step_s), choices, fit)
