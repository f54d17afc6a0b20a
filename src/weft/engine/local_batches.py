"""The local batch sizes with which ``--balance auto`` begins, and their limits. This module does not import torch."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from weft.config import Config
from weft.data.load_balancing import TimingModel, best_batch_sizes, equal_batch_sizes
from weft.engine.aspects import CostModel
from weft.engine.facts import Facts

MIN_BATCH_WITH_STATISTICS = 2  # BatchNorm rejects a single example
HEADROOM = 1.5  # the peak of a backward pass, relative to the activations that it reads


class LocalBatches(NamedTuple):
    least: int
    most: list[int]  # by rank
    sizes: tuple[int, ...]


def plan_local_batches(costs: CostModel[Any], facts: Facts, config: Config) -> LocalBatches:
    """Return the sizes that suit the workers' estimated speeds and their memory."""
    workers = config.workers
    sizes = equal_batch_sizes(config.batch, workers)
    least = least_examples(facts, min(sizes))
    most = [max(least, limit) for limit in most_examples(costs, facts, config)]
    if sum(most) < config.batch:  # no sizes are predicted to fit, so none may grow
        most = list(sizes)

    speeds = facts.machines.speeds(workers)
    if len(set(speeds)) > 1 or any(size > limit for size, limit in zip(sizes, most, strict=True)):
        fixed_s = costs.passes_s(facts, config, 0)
        example_s = (costs.passes_s(facts, config, config.batch) - fixed_s) / config.batch or 1.0
        fixed_s += facts.profile.optimizer_s
        timing = TimingModel([fixed_s / speed for speed in speeds], [example_s / speed for speed in speeds])
        sizes = best_batch_sizes(timing, config.batch, least, most)
    return LocalBatches(least, most, sizes)


def least_examples(facts: Facts, even_size: int) -> int:
    if facts.findings.couples_examples:
        return even_size
    if facts.model.running:  # statistics such as BatchNorm's need enough examples
        return min(even_size, max(MIN_BATCH_WITH_STATISTICS, even_size // 4))
    return min(even_size, 1)


def most_examples(costs: CostModel[Any], facts: Facts, config: Config) -> list[int]:
    """Return the most examples whose activations fit on each worker. Beyond an even share, they need headroom."""
    even_size = math.ceil(config.batch / config.workers)
    memory = costs.worker_memory(facts, config.workers, "nccl" if facts.machines.device == "cuda" else "tcp")
    example_bytes = memory.get("activations", 0) / even_size
    state_bytes = sum(memory.values()) - memory.get("activations", 0)
    if not example_bytes or (facts.grouping and facts.grouping.limits.tokens):  # which bound a micro-batch
        return [config.batch] * config.workers

    def limit(room: int) -> int:
        fitting = (room - state_bytes) / example_bytes
        return even_size if even_size <= fitting < HEADROOM * even_size else int(fitting / HEADROOM)

    return [min(config.batch, limit(room)) if room else config.batch for room in facts.machines.rooms(config.workers)]
