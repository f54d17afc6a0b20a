"""Allocation of this machine's cores and GPUs to trials."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from weft.config import Config
from weft.patterns import registry

VISIBLE = "CUDA_VISIBLE_DEVICES"


class Allocation(NamedTuple):
    cores: int
    gpus: tuple[str, ...] = ()


def gpu_names(count: int) -> list[str]:
    """Return the CUDA_VISIBLE_DEVICES ids of the ``count`` GPUs that this process sees."""
    return os.environ[VISIBLE].split(",")[:count] if VISIBLE in os.environ else [str(k) for k in range(count)]


@dataclass(frozen=True)
class Resources:
    """The cores and GPUs available to trials.

    If ``parallel`` is positive, that many trials run at once, even if they have to share cores or GPUs. If it is 0, the
    number is limited by the free cores and GPUs.
    """

    cores: int
    gpus: Sequence[str] = ()
    parallel: int = 0

    def is_full(self, taken: Sequence[Allocation]) -> bool:
        return len(taken) >= self.parallel if self.parallel else sum(each.cores for each in taken) >= self.cores

    def allocate(self, config: Config, taken: Sequence[Allocation]) -> Allocation | None:
        """Choose the cores and GPUs for a trial, or return None if the trial has to wait for others to end.

        ``taken`` holds the allocations of the running trials. A trial that needs more cores than the machine has is
        given all of them.
        """
        pattern = registry.pattern_of(config)
        cores = min(self.cores, config.threads * sum(role.count for role in pattern.roles(config.workers)))
        on_gpus = config.device != "cpu" and pattern.capabilities.supports_gpus and config.workers <= len(self.gpus)
        users = Counter(gpu for each in taken for gpu in each.gpus)
        gpus = sorted(self.gpus, key=lambda gpu: users[gpu])[: config.workers] if on_gpus else []
        fits = cores + sum(each.cores for each in taken) <= self.cores and not any(users[gpu] for gpu in gpus)
        return Allocation(cores, tuple(gpus)) if (fits or self.parallel) and not self.is_full(taken) else None
