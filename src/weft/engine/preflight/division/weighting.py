"""Finds the weights with which the losses of a batch's parts add up to its own, by checking each candidate."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from weft.engine.feed.host_counts import declares_count
from weft.engine.preflight.division.causes import nearly_summed
from weft.engine.preflight.outcome import Cause, Failed, Outcome, shows_comparison
from weft.engine.preflight.tried_task import TriedTask
from weft.engine.tolerances import base_tolerance
from weft.errors import Incompatible
from weft.task_support.progress import read_fields
from weft.utils.run_origin import LossWeighting

BY_EXAMPLES = LossWeighting()
SUMMED = LossWeighting(kind="sum", is_uneven=True)


class Checked(NamedTuple):
    """A candidate, completed with what its check has observed, and the outcome of that check."""

    weighting: LossWeighting
    outcome: Outcome
    is_guess: bool = False  # nothing shows that the candidate's cross-entropy determines the weights


def find_weighting(trial: TriedTask, check: Callable[[LossWeighting], Checked]) -> Checked:
    """Return the first candidate whose check finds no difference, or else the most likely one.

    A cross-entropy's denominator comes first even if the sample ignores no label, because a later batch may do so.
    A guess comes last.
    """
    if declares_count(trial.task) or trial.is_private:
        return check(BY_EXAMPLES)
    if trial.config.reduction == "sum":
        checked = check(SUMMED)
        text = f"{trial.name}.loss is not a sum over the examples, which --reduction sum declares. Remove that option."
        return checked if is_acceptable(trial, checked.outcome) else Checked(SUMMED, Failed(text))

    # The labels of gathered rows belong to the whole batch, so they usually say nothing about a part.
    by_labels = trial.step.weightings
    candidates = (BY_EXAMPLES, *by_labels) if trial.loss_gathers else (*by_labels, BY_EXAMPLES)

    failed: list[Checked] = []
    guesses: list[Checked] = []
    for candidate in candidates:
        if failed and not failed[-1].weighting.is_uneven and candidate is BY_EXAMPLES:
            break  # it would repeat the previous check
        checked = check(candidate)
        if checked.is_guess:
            guesses.append(checked)
        elif is_acceptable(trial, checked.outcome):
            return checked
        else:
            failed.append(checked)
    if guesses:
        return guesses[0]

    summed = next((each for each in failed if is_summed(each.outcome)), None)
    if summed is None:
        return failed[0]
    if trial.config.reduction == "auto":
        checked = check(SUMMED)
        if is_acceptable(trial, checked.outcome):
            return checked
        if shows_comparison(checked.outcome) and not read_fields(trial.task):
            return summed._replace(outcome=nearly_summed(trial))
    return summed  # the user wants its mean, or it is a sum only in some steps


def follows_mean(values: Iterable[tuple[float, float]]) -> bool:
    """Return True if the losses in these (loss, mean) pairs differ from the means by one factor or by one offset.

    The mean's denominator is then right whatever random numbers the loss uses, so no comparison needs to confirm it.
    """
    pairs = [(loss, mean) for loss, mean in values if mean and math.isfinite(loss)]
    if not pairs:
        return True
    first_loss, first_mean = pairs[0]
    is_near = partial(math.isclose, rel_tol=base_tolerance("preflight", "float32"))
    is_scaled = all(is_near(loss, mean * first_loss / first_mean) for loss, mean in pairs)
    return is_scaled or all(is_near(loss, mean + first_loss - first_mean) for loss, mean in pairs)


def check_reduction(trial: TriedTask) -> None:
    """Raise Incompatible if ``--reduction sum`` cannot apply."""
    if trial.config.reduction == "sum" and (declares_count(trial.task) or trial.is_private):
        why = "a private run" if trial.is_private else "a task with num_examples"
        raise Incompatible(
            f"--reduction sum is not supported, because {why} must have a mean loss. Remove that option."
        )


def is_acceptable(trial: TriedTask, outcome: Outcome) -> bool:
    return not isinstance(outcome, Failed) or (trial.declares_comparison and shows_comparison(outcome))


def is_summed(outcome: Outcome | None) -> bool:
    return isinstance(outcome, Failed) and outcome.cause is Cause.SUM


def describe_weighting(trial: TriedTask, weighting: LossWeighting) -> list[str]:
    """Return the plan's note about a weighting that differs from the number of examples."""
    if weighting.kind == "sum":
        return [f"{trial.name}.loss is a sum over the examples, so Weft adds up the gradients of a batch's parts."]
    if not weighting.is_uneven and weighting.labels_per_example == 1:
        return []
    measure = "the sum of its labels' class weights" if weighting.has_class_weights else "its number of labels"
    return [f"{trial.name}.loss averages a cross-entropy, so Weft weights each part of a batch by {measure}."]
