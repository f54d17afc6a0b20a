"""Planning a run without training it."""

from __future__ import annotations

from tests.support.warning_rule import checked_warning

import weft
from weft.driver.request import make_config
from weft.engine.pattern import Pattern
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.errors import Incompatible


def facts_of(task, pattern=None, workers=2, batch=24, is_checked=False, **settings):
    """Run the preflight in this process."""
    pattern = pattern or weft.AllReduce()
    config = make_config(task, pattern, "local", {}, {}, batch, workers, partition="shuffle", **settings)
    facts = preflight(PreflightRequest(task, pattern, config, is_checked=is_checked))
    for text in facts.findings.warnings:
        checked_warning(text)
    return facts


def finding_about(task, *args, **settings) -> str:
    """Return the error with which the preflight stops the run, or else what it has found about the loss."""
    try:
        return facts_of(task, *args, **settings).findings.about_loss
    except Incompatible as error:
        return str(error)


def prepare(task: weft.Task, pattern: Pattern, workers: int, batch: int = 24) -> None:
    """Run the preflight and the pattern's checks in this process."""
    pattern.groups(facts_of(task, pattern, workers, batch), workers)
