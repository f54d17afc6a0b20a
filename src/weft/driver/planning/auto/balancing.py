"""Turns on ``--balance auto`` under ``--pattern auto``, once the workers differ."""

from __future__ import annotations

from msgspec.structs import replace

from weft.config import Config
from weft.data.load_balancing import equal_batch_sizes
from weft.driver.planning.auto.ranking import why_batches_matter
from weft.engine.facts import Facts
from weft.engine.local_batches import plan_local_batches
from weft.errors import ConfigError
from weft.job import validation
from weft.job.layouts import ALLREDUCE
from weft.patterns.registry import pattern_of

BALANCED = "balanced local batches"


def with_automatic_balance(config: Config, facts: Facts) -> Config:
    """Return ``config`` with ``--balance auto`` if unequal local batches suit the workers and give the same model."""
    if config.auto is None or BALANCED in config.auto.failed or "balance" not in config.defaulted:
        return config
    if config.pattern != ALLREDUCE or config.workers == 1 or why_batches_matter(facts, config):
        return config

    balanced = replace(config, balance="auto")
    try:
        validation.check(balanced)
        sizes = plan_local_batches(pattern_of(config).costs, facts, balanced).sizes
    except ConfigError:
        return config
    return config if sorted(sizes) == sorted(equal_batch_sizes(config.batch, config.workers)) else balanced
