# src/weft/patterns/averaging/pattern.py
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal

from weft.config import Config
from weft.errors import ConfigError
from weft.patterns.aspects import INNER, CostModel, ExtraState, Recovery
from weft.patterns.base import Pattern, Role
from weft.patterns.facts import Facts
from weft.plan import LinkPlan
from weft.utils.fields import option_field


@dataclass(frozen=True)
class Averaging(Pattern):
    """Local training with periodic parameter averaging."""

    name: ClassVar[str] = "averaging"
    worker: ClassVar[str] = "weft.patterns.averaging.worker"
    tier: ClassVar[Literal["contrib"]] = "contrib"
    summary: ClassVar[str] = "local training with periodic parameter averaging"
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on every worker",
        "who talks to whom": "all workers with all",
        "when": "every few steps (`every`)",
        "what travels": "parameters",
        "how combined": "their mean, weighted by examples",
    }

    every: int = option_field(10, "steps between two averages")

    def __post_init__(self) -> None:
        if self.every < 1:
            raise ConfigError(f"every={self.every} is not a valid period. Use 1 or more.")

    def roles(self, workers: int) -> tuple[Role, ...]:
        return (self.worker_role(workers, "holds the full model and trains on its local batch"),)

    @property
    def costs(self) -> "AveragingCosts":
        return AveragingCosts(self)

    @property
    def recovery(self) -> "AveragingRecovery":
        return AveragingRecovery(self)


class AveragingCosts(CostModel[Averaging]):
    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        if config.workers == 1:
            return []
        trained = facts.trainable_bytes
        nbytes = bytes_for(trained + facts.running_bytes, config.workers) // self.pattern.every
        return [LinkPlan(members="all workers", transport=transport, bytes_per_step=nbytes, what="parameters")]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        return {
            "parameters": facts.param_bytes,
            "gradients": facts.trainable_bytes,
            "optimizer": facts.optimizer.state_bytes,
            "activations": facts.activation_bytes,
        }

    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return 1 / self.pattern.every


class AveragingRecovery(Recovery[Averaging]):
    def sync_period(self, facts: Facts, config: Config) -> int:
        return self.pattern.every

    def pause_period(self, facts: Facts, config: Config) -> int:
        return 0  # an extra checkpoint averages early, which changes the result

    def writer_for(self, rank: int) -> int:
        return rank

    def extra_state(self, workers: int) -> list[ExtraState]:
        otherwise = "all workers start from the mean of the saved optimizer states"
        return [ExtraState(INNER, f"{workers} of 1", otherwise)] if workers > 1 else []
