"""The options of local SGD, and the islands, fragments and rounds that follow from them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

import msgspec

from weft.codecs.spec import NONE, usages
from weft.engine.facts import Facts, ModelFacts
from weft.engine.optimizers.outer_optimizer import Outer
from weft.engine.pattern import Pattern
from weft.engine.step_options import StepOptions
from weft.errors import ConfigError
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.model_parallel.layout import DATA
from weft.patterns.model_parallel.pattern import Sharded
from weft.utils.arithmetic import ceil_div
from weft.utils.fields import option_field

if TYPE_CHECKING:
    from weft.config import Config


@dataclass(frozen=True)
class LocalSGDOptions(Pattern):
    every: int | Literal["epoch", "auto"] = option_field(
        20, "Number of steps between averaging rounds. auto chooses this and the other options for the measured link."
    )
    outer: Outer = option_field(
        Outer(), "Outer optimizer, applied to the mean parameter delta. Configure it with outer.lr= and so on."
    )
    start: int | Literal["lr_drop"] = option_field(
        0,
        "All-reduce gradients until this step (post-local SGD). With lr_drop, do so until the learning rate "
        "falls to half of its peak.",
    )
    island: int = option_field(1, "Number of adjacent workers that all-reduce their gradients at every step.")
    compress: str = option_field(
        NONE, f"Compression of parameter deltas: none, auto, {', '.join(usages(of_gradients=False))}."
    )
    within: Pattern = option_field(
        AllReduce(),
        "Pattern used within an island. Its options have the prefix within., which is optional for "
        "accumulate, micro_tokens, autocast, recompute, compile and clip_norm.",
    )
    fragments: int = option_field(1, "Number of parts of the model that are averaged in turn, each once per period.")
    delay_steps: int = option_field(0, "Apply a round's result this many steps later, and keep training meanwhile.")
    alpha: float = option_field(0.5, "Weight of a worker's own parameters when a delayed result is applied.")

    @property
    def step_options(self) -> StepOptions:
        return self.within.step_options

    @property
    def is_sharded(self) -> bool:
        return isinstance(self.within, Sharded)

    @property
    def is_streaming(self) -> bool:
        return self.fragments > 1 or self.delay_steps > 0

    @property
    def inner(self) -> AllReduce:
        """The ``AllReduce`` pattern that is used within an island. This is ``within`` with a narrower type."""
        assert isinstance(self.within, AllReduce)
        return self.within

    def num_islands(self, workers: int) -> int:
        """Return the number of islands. Raise ConfigError if the workers do not fill them."""
        if workers % self.island:
            raise ConfigError(
                f"island={self.island} does not divide the number of workers ({workers}), so the workers "
                "cannot form groups of equal size. Change island or --workers."
            )
        return workers // self.island

    def sharded(self, workers: int) -> Sharded:
        """Return ``within`` with one replica per island, which gives every worker the same shards as this pattern."""
        assert isinstance(self.within, Sharded)
        return replace(self.within, replicas=self.num_islands(workers))

    def averaged_part(self, facts: Facts, workers: int) -> tuple[Facts, int]:
        """Return the facts of the parameters that one worker sends in a round, and how many workers average them."""
        if not self.is_sharded:
            return facts, workers
        split = self.sharded(workers).split(facts, workers)
        parts = [split.held_part(p) for p in facts.model.params]
        machines = msgspec.structs.replace(facts.machines, hosts=split.hosts_along(DATA))
        return msgspec.structs.replace(facts.with_model(params=parts), machines=machines), split.layout.data

    def fragment_names(self, model: ModelFacts) -> list[list[str]]:
        """Deal the parameters, largest first, to the smallest fragment. That spreads each over the model's depth."""
        names: list[list[str]] = [[] for _ in range(self.fragments)]
        sizes = [0] * self.fragments
        for param in sorted((p for p in model.params if p.trainable), key=lambda p: -p.nbytes):
            smallest = sizes.index(min(sizes))
            names[smallest].append(param.name)
            sizes[smallest] += max(1, param.nbytes)
        return names

    def local_start_step(self, facts: Facts) -> int:
        """Return the number of synchronous steps before local training starts."""
        return self.start if self.start != "lr_drop" else facts.optimizer.lr_drop_step or 0

    def rounds(self, facts: Facts, config: Config) -> int:
        """Return the number of averaging rounds in the run.

        Workers average after each period and at the end. Without streaming, they also do to validate or save.
        """
        total = config.total_steps(facts.data.train_examples)
        period = self.recovery.sync_period(facts, config)
        if self.is_streaming:
            return ceil_div(total - self.local_start_step(facts), period)
        asked = [every for every in (config.eval_every, config.save_every or 0) if every]
        count = 0
        step = self.local_start_step(facts)
        while step < total:
            due = step + period if self.every != "epoch" else (step // period + 1) * period
            step = min(due, total, *((step // every + 1) * every for every in asked))
            count += 1
        return count
