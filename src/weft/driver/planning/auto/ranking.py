"""The rules by which ``--pattern auto`` ranks layouts. They are pure functions of the forecasts and the facts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from weft.config import Config
from weft.data.partition import parse as parse_partitioner
from weft.driver.planning.fitting.situation import why_coupled
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.job.layouts import ALLREDUCE, ONE_HOST
from weft.utils.manual_pages import first_sentences
from weft.verification import Check, short_reason

NEAR_PERFECT = 1.1  # allreduce needs no alternative if its step is within this factor of perfect scaling
MARGIN = 1.05  # the factor by which a layout that splits the model or leaves out some hosts must win


class Forecast(NamedTuple):
    """The predicted cost of a job in one layout.

    Attributes:
        job_s: The time from now until the run ends.
        memory_bytes: The memory per worker, or 0 before the layout's preflight. The times are then lower bounds.
        fits: False if the memory may run out.
    """

    step_s: float
    job_s: float
    memory_bytes: int = 0
    fits: bool = True

    @property
    def is_bound(self) -> bool:
        return not self.memory_bytes


def ranked(forecasts: Mapping[str, Forecast]) -> list[str]:
    """Return the names of the layouts, the best first. A tie goes to the earlier one.

    If the best one has only a lower bound, it deserves a preflight.
    """

    def score(name: str) -> tuple[bool, float]:
        forecast = forecasts[name]
        return not forecast.fits, forecast.job_s * (1 if name in (ALLREDUCE, ONE_HOST) else MARGIN)

    return sorted(forecasts, key=score)


def is_near_perfect(allreduce: Forecast, perfect_step_s: float) -> bool:
    return allreduce.fits and allreduce.step_s <= NEAR_PERFECT * perfect_step_s


def why_batches_matter(facts: Facts, config: Config) -> str:
    """Return why other local batches than those of ``allreduce`` could change the model, or ""."""
    if coupled := why_coupled(facts, parts="other parts of a batch"):
        return first_sentences(coupled, 1)
    if facts.model.running:
        return f"The buffer {facts.model.running[0].name} depends on how a batch is divided."
    if facts.loading.is_stream or "training" in facts.data.indexes or parse_partitioner(config.partition).fixed:
        return "The examples of a step depend on the number of workers that read the data."
    if why := facts.findings.unchecked.get(
        Check.DIVIDED_BATCH, "" if facts.findings.is_divisible else "It did not run."
    ):
        return f"The check of a divided batch could not decide, because {short_reason(why)}."
    return ""


def why_worse(pattern: Pattern, facts: Facts, reference: Facts) -> str:
    """Return what a layout's preflight has found that ``allreduce`` does not have, or ""."""
    if facts.findings.unsaved and facts.findings.unsaved != reference.findings.unsaved:
        return f"A resume would lose state. {first_sentences(facts.findings.unsaved, 1)}"
    if drawback := pattern.costs.drawback(facts):
        return drawback
    return next(
        (first_sentences(text, 1) for text in facts.findings.warnings if text not in reference.findings.warnings), ""
    )
