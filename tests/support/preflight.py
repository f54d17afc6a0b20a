"""Planning a run without training it."""

from __future__ import annotations

import weft
from weft.driver.request import make_config
from weft.engine.pattern import Pattern
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight


def prepare(task: weft.Task, pattern: Pattern, workers: int, batch: int = 24) -> None:
    """Run the preflight and the pattern's checks in this process."""
    config = make_config(task, pattern, "local", {}, {}, batch, workers, partition="shuffle")
    pattern.groups(preflight(PreflightRequest(task, pattern, config)), workers)
