"""The preflight of sharded islands, which is that of ``sharded`` with one replica per island."""

from __future__ import annotations

from weft.config import Config
from weft.engine.facts import Facts
from weft.engine.preflight.tried_task import TriedTask
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.model_parallel.preflight import learn as preflight


def model_builder(pattern: LocalSGD, config: Config) -> preflight.model_builder:
    return preflight.model_builder(pattern.sharded(config.workers), config)


def learn(pattern: LocalSGD, tried: TriedTask, facts: Facts) -> Facts:
    return preflight.learn(pattern.sharded(tried.config.workers), tried, facts)
