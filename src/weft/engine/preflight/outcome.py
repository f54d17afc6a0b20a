"""The outcomes of the preflight's checks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto

from weft.machine.out_of_memory import describes_out_of_memory
from weft.utils.manual_pages import as_sentence
from weft.utils.tracebacks import one_line


class Cause(Enum):
    """The cause of a failed check, as far as the run's plan depends on it."""

    COUPLING = auto()  # the loss depends on which examples are together in a batch
    ROUTERS = auto()  # so do the gradients of the routers in a mixture of experts
    PARTS = auto()  # it depends on them by mistake: through their padding, or because it is undefined for a part
    GATHERING = auto()  # the loss misreads the rows that ``weft.gather`` returns
    SUM = auto()  # it is a sum over the examples
    OTHER = auto()


@dataclass(frozen=True)
class Passed:
    """The outcome of a check that found nothing wrong."""


@dataclass(frozen=True)
class Failed:
    """The outcome of a check that found a problem. ``finding`` describes it to the user, with a remedy."""

    finding: str
    cause: Cause = Cause.OTHER
    is_certain: bool = True  # False if it need not change the run's result


@dataclass(frozen=True)
class Inconclusive:
    """The outcome of a check that could not decide. ``reason`` is a clause that can follow "because"."""

    reason: str

    @property
    def sentence(self) -> str:
        return as_sentence(self.reason)


class Partial(Inconclusive):
    """The outcome of a check that found nothing wrong, but could make only a part of its comparison."""


Outcome = Passed | Failed | Inconclusive

PASSED = Passed()
TOO_FEW_EXAMPLES = Inconclusive("the dataset has too few examples")
RANDOM_LOSS = Inconclusive("the loss is random, so only a large error would show")
RANDOM_COLLATE = Inconclusive("building a batch samples random numbers, so a batch differs from its parts")


def attempt(probe: Callable[[], Outcome], is_private: bool) -> Outcome:
    """Run a probe. An error makes it inconclusive, because the task need not support what a probe does."""
    try:
        return probe()
    except Exception as error:
        detail = "" if is_private else f" ({one_line(error)})"  # it may quote data
        return Inconclusive(f"the check raised {type(error).__name__}{detail}")


def worst_outcome(outcomes: Iterable[Outcome]) -> Outcome:
    """Return the first failure without reading further, or else the first of the least conclusive outcomes."""
    worst: Outcome = PASSED
    for outcome in outcomes:
        if isinstance(outcome, Failed):
            return outcome
        if isinstance(worst, Passed) or (isinstance(worst, Partial) and type(outcome) is Inconclusive):
            worst = outcome
    return worst


def agrees(outcome: Outcome | None) -> bool:
    """Return True if a check has passed, as far as it could be made."""
    return isinstance(outcome, Passed | Partial)


def lacks_memory(outcome: Outcome) -> bool:
    return isinstance(outcome, Inconclusive) and describes_out_of_memory(outcome.reason)


def finding_of(outcome: Outcome | None) -> str:
    """Return the warning of a failed check, or ""."""
    return outcome.finding if isinstance(outcome, Failed) else ""


def shows_wrong_weights(outcome: Outcome | None) -> bool:
    """Return True if a check found that a batch's parts would add up to it with other weights."""
    return isinstance(outcome, Failed) and outcome.cause in (Cause.SUM, Cause.OTHER)


def shows_coupling(outcome: Outcome | None) -> bool:
    """Return True if a check found that the result depends on which examples are together in a batch."""
    return isinstance(outcome, Failed) and outcome.cause in (Cause.COUPLING, Cause.ROUTERS, Cause.PARTS)


def shows_comparison(outcome: Outcome | None) -> bool:
    """Return True if a check found only what a loss that compares examples on purpose would show."""
    return isinstance(outcome, Failed) and outcome.cause in (Cause.COUPLING, Cause.ROUTERS)
